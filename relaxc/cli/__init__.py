"""Implements the command line. commands.py declares each command, and names the function that runs it.

Code belongs here if it parses arguments or prints results. Logic that a script or a benchmark could also use belongs in
a lower package.
"""
