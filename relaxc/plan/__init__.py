"""The format of a plan: its manifest, the wire format, the topologies and the schedule.

The compiler and a running plan share these modules. Their results must be equal to the bit on all workers.
"""
