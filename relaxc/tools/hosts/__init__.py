"""Emulated hosts: `relaxc hosts`, the demo and the benchmarks run workers in them."""
