"""Compiles a spec into kernels and a manifest. pipeline.py has a function for each step."""
