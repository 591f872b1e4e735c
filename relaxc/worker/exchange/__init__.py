"""Buffers, kernels and messages of exchanges."""
