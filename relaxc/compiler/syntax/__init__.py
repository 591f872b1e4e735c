"""Parses the text of a spec into a syntax tree, formats specs, and renders diagnostics.

Code belongs here if it needs only the grammar, and not the meaning of any name.
"""
