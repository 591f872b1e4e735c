"""Implements the tools behind some commands: the demo, emulated hosts, simulated training and editor support.

Code belongs here if neither compiling nor training needs it. Within relaxc, only relaxc/cli/ imports this package.
page.py writes the report of `relaxc explain --html`.
"""
