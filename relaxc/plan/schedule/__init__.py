"""Divides the parameters into buckets and pieces, and lists the messages of each exchange.

Code belongs here if it computes who sends what from the manifest and the parameters' shapes alone. Workers and
predictions share this code, which doesn't import torch. Start with plan_schedule.py.
"""
