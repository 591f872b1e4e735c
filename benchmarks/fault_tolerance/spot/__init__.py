"""Runs the script of docs/how-to/spot-machines.md on emulated hosts, and causes faults at chosen steps.

worker.py   runs the script, records its events, and pauses it on command
cluster.py  controls the hosts and their disks, and runs plain Trainer as the reference
chaos.py    makes seeded runs with random faults
"""
