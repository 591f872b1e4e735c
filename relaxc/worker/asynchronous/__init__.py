"""Runs the asynchronous exchanges of `after async` blocks, for which no worker waits.

Code belongs here if it finds the peers of such an exchange, or tracks its rounds.
"""
