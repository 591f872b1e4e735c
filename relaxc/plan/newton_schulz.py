"""The constants of the Newton-Schulz iteration, as in Muon (Jordan et al. 2024).

They are apart from matrices.py, since the prediction of step times needs them and doesn't import torch.
"""

COEFFICIENTS = (3.4445, -4.775, 2.0315)
"""The linear, the cubic and the quintic coefficient of the polynomial."""
STEPS = 5
