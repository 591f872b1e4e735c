"""Defines the format of a plan: its manifest, the wire format, the topologies and the schedule.

A module belongs here if both the compiler and a running plan need it. Its results must be the same on all workers, bit
for bit. Start with manifest.py.
"""
