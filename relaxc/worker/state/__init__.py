"""Collects and restores the `State` of a plan, for checkpoints and for state transfers between workers.

Code belongs here if it handles a value that outlives an iteration, such as a residual. state.py and tensor_entries.py
list the keys of these values.
"""
