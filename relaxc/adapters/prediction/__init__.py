"""Measures the first steps of a script for `relaxc run --predict`. The script keeps its own DDP, FSDP2 or ZeRO."""
