"""Measures how much each plan learns in a step, relative to DDP. `make bench-quality` runs it."""
