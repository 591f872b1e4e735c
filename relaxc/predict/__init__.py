"""Predicts the step time of a plan for a model and a network, and its time to reach a loss.

Models of cost and the measured statistical efficiencies belong here. There are two predictors: cost_model.py is a
formula for the recommended specs, which the autotuner evaluates during training, and simulator/ predicts any spec.
"""
