"""Divides the parameters into buckets and pieces, and lists the messages of each exchange.

The worker and the predictions both use this package. It doesn't import torch.
"""
