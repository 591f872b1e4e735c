"""Defines the `Spec` and the built-in names of the language, and reads the values in a spec.

Code belongs here if it reads one kind of value, such as a codec, a topology, a selector or a `param`. builtins.py lists
the built-in functions, and library.py loads the files of specs/.
"""
