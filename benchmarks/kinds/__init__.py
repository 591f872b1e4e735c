"""Measures the efficiency of plans on many kinds of training. RESULTS.md has the method and the commands."""
