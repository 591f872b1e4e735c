"""Trains each spec of the library once on real workers, without tuning. `make bench-library` runs it."""
