"""Runs within the processes of `relaxc run` and `relaxc predict`: patches DDP, or measures the first steps."""
