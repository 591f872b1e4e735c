"""Reads the user's model and optimizers: their parameters, the FX trace, and the profile of a step.

Code belongs here if it inspects these objects, since both the compiler and a running plan need the results.
"""
