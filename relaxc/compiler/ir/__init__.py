"""Defines the intermediate representation: programs, and the straight-line paths that they are compiled to.

The data types belong here, with their type inference, printer and verifier. Transformations belong in
relaxc/compiler/passes/.
"""
