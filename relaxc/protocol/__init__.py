"""Computations that must be bit-equal on all workers: message layouts, random numbers, owners, routes, topologies."""
