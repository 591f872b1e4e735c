"""Generates the files of a plan from its paths: the manifest, and the C++ and CUDA source. Start with plan.py.

The kernel IR and the code of each target belong here. The templates are in codegen/ at the top of the repository, and
the hand-written primitives that kernels call are in runtime/relaxrt/.
"""
