"""Lowers a `Spec` to a `Program`: substitutes the arguments, and folds the constants. Start with lower.py.

Code belongs here if it expresses a construct of the language in the intermediate representation.
"""
