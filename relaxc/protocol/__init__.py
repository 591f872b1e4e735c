"""What all workers must compute alike, bit for bit: message layouts, random numbers, ownership, routes and topologies.

This package imports nothing else of relaxc.
"""
