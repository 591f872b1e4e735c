"""Measures how much each plan learns in a step, relative to DDP. `make bench-library` runs it."""
