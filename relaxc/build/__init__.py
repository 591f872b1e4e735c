"""Compiles kernels and the runtime library with g++ and NVRTC, caches them, and writes the folder of a plan."""
