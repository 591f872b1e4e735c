"""Transforms a program into paths: straight-line code of fused kernels and exchanges.

Each transformation of the intermediate representation belongs here, such as normalization, specialization, kernel
fusion and rematerialization. build_paths.py runs the passes, and lists their order.
"""
