"""Implements elastic training: keeps a run going when workers fail, leave or join.

The membership protocol and the state transfer to other members belong here. Start with layer.py, which connects them
with a `Worker`. Failure detection belongs in relaxc/comm/.
"""
