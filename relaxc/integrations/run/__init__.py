"""Patches DDP for `relaxc run`, and measures the first steps of a script for `relaxc predict`.

Code belongs here if these commands inject it into the script's processes. Start with startup/sitecustomize.py, which
each process imports first. The commands themselves are in relaxc/cli/.
"""
