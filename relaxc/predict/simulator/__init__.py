"""Simulates an iteration of one worker, from a plan, the profile of a model and a network."""
