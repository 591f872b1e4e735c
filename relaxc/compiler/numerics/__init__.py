"""Computes the functions and codecs of the language in numpy.

The reference definition of each function and field type belongs here. Generated kernels must match it bit for bit.
"""
