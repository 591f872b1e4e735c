"""Runs the programs of a plan stage by stage, for specs that do more than average gradients.

Code belongs here if it decides which kernels and exchanges run at an event of the loop. Start with plan_programs.py.
"""
