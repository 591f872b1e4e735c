"""Logging, units, files and processes. A module belongs here if it knows nothing of specs or plans."""
