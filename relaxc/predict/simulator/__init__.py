"""Simulates an iteration of one worker with discrete events, from a plan, a model's profile and a network.

Code belongs here if it models how long kernels and messages take, and how they overlap. Start with forecast.py. The
simulated training of `relaxc simulate` is in relaxc/tools/simulate/.
"""
