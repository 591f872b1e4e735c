"""Implements `relaxc demo`: comparison.py runs the script train.py with DDP, with relaxc and on one host alone.

Code of relaxc belongs in comparison.py, since train.py must stay an ordinary DDP script.
"""
