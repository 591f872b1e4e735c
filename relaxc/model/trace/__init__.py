"""Traces a model with torch.export, to find the roles of its weights, and the order of weights and gradients.

Code belongs here if it reads the FX graph, or stands in for a missing graph. Start with tracer.py.
"""
