"""Detects mistakes in the training loop, and replicas that have diverged, while a plan runs.

A check of the loop belongs in loop_misuse.py, and a check of values in replica_checks.py. check_runner.py calls both. A
check that runs only once, at the start, belongs in relaxc/worker/setup/.
"""
