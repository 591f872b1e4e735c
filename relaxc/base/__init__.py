"""Provides the utilities of all other packages: logging, units, files, processes and access to torch's internals.

A module belongs here if it needs no other package of relaxc.
"""
