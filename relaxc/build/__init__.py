"""Compiles and caches the kernels and the C++ runtime with g++ and NVRTC, and writes the folder of a plan.

Code belongs here if it runs a native compiler, or stores or loads its output. relaxc/compiler/ generates the source.
"""
