"""Prepares a `Worker`: checks the model, schedules the buckets, and connects the processes.

Code belongs here if it runs before the first step, or again when the workers change. Start with attach_sequence.py.
"""
