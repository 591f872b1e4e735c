"""Profiles of models: how long an iteration takes, when each gradient is ready and when each weight is read.

profile.py is plain data. The other modules import torch.
"""
