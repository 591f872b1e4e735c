"""Autotunes the bit width in automatic mode, and collects the run summary. Begin with tuner.py."""
