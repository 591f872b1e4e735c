"""Provides a compressed all-reduce that a script calls itself: `relaxc.Exchange` and `relaxc.comm_hook`.

Code belongs here if it serves scripts with their own collectives, and so needs no patch. Start with exchange.py.
"""
