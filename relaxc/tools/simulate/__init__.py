"""Implements `relaxc simulate`: trains many simulated workers in one process, and compares the loss of specs.

The built-in tasks, the training loop and the charts belong here. Start with simulation.py.
"""
