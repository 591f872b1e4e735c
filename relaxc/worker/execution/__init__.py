"""Runs the programs of a plan stage by stage, for specs that do more than average gradients.

Code belongs here if it decides which kernels and exchanges run at an event of the loop. Each of these modules calls the
next one:

    plan_programs.py        passes an event of the loop to the programs of all optimizers
    optimizer_programs.py   tracks the stage that the programs of one optimizer have reached
    stage_executor.py       runs the kernels and exchanges of one stage
"""
