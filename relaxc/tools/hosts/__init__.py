"""Emulates hosts with slow links on one machine, for `relaxc hosts`, the demo and the benchmarks.

Code belongs here if it manages the network namespaces, or the switch between them (switch.cpp). Start with hosts.py.
"""
