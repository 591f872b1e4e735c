"""Predicts how fast a plan trains a model on a network, and chooses the plan that reaches a loss soonest."""
