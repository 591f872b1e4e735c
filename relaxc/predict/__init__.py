"""Predicts the step time of a plan for a model and a network, and its time to reach a loss."""
