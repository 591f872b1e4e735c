"""Binds the exchanges of a plan to memory, and runs the gradient exchange.

Buffers, messages, kernel calls and CPU offload belong here: the objects that the C++ runtime works on.
"""
