"""Traces a model with torch.export, to find the roles of its weights, and the order of weights and gradients."""
