"""Checks a syntax tree, and turns it into a `Spec`. Start with check.py.

An error or a warning belongs here if the text alone shows it, such as an unknown name or a misplaced clause.
"""
