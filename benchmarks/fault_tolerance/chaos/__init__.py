"""Trains while faults of all kinds happen at random moments, and checks that the run stays correct and recovers soon.

task.py        the model, the data and the plans
worker.py      the training loop, and the faults that a worker injects on command
cluster.py     emulated hosts with a store and workers, which start again when they have ended
faults.py      the kinds of fault
invariants.py  the conditions that must hold in spite of the faults
trial.py       one run with faults
cases.py       the trials that the benchmark runs
"""
