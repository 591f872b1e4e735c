"""Autotunes the bit width in automatic mode, and collects the run summary of each run.

Code belongs here if it times the steps of a run, or decides which plan the run uses. Start with tuner.py. The formula
that estimates a plan's step time is in relaxc/predict/, and the code for each framework is in relaxc/integrations/.
"""
