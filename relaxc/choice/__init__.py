"""Chooses the plan of a run without a spec, while the run trains. chooser.py describes how the files work together."""
