"""The measured efficiencies by which relaxc/planner/ladder.py compares plans."""
