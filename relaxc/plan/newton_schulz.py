"""The constants of the Newton-Schulz iteration, as in Muon (Jordan et al. 2024).

They are not in matrix_functions.py, which imports torch, since the prediction of step times runs without torch.
"""

COEFFICIENTS = (3.4445, -4.775, 2.0315)
"""The linear, the cubic and the quintic coefficient of the polynomial."""
STEPS = 5
