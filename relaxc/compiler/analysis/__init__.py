"""Check that a program makes sense, and find out its properties without running it. typecheck.py is the entry."""
