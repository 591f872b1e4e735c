"""Reads the user's model and optimizers: their parameters, the FX trace, and the times of a step."""
