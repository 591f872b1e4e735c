"""Checks a lowered program, and derives its properties without running it. Start with typecheck.py.

An error or a warning belongs here if it needs the program's types or data flow, as a check of stability does.
"""
