"""Runs the script of docs/how-to/spot-machines.md on emulated hosts, with faults that follow its steps.

worker.py   runs the script, records its events, and pauses it on command
cluster.py  the hosts with their disks, and plain Trainer as the oracle
chaos.py    seeded runs with random faults
"""
