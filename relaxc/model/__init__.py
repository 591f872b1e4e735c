"""Reads the user's optimizers and the model's parameters and FX trace, and estimates the profile of a step.

Code belongs here if it inspects these objects, since both the compiler and a running plan need the results.
"""
