"""Computations that must be bit-equal on all workers: message layouts, random numbers, ownership, routes and
topologies.

This package imports nothing else of relaxc.
"""
