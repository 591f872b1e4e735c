"""Picks the bit width of a run without a spec, and collects the run summary. Begin with tuner.py."""
