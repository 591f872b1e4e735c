"""Implements `relaxc demo`: comparison.py runs the script train.py with and without relaxc.

Code of relaxc belongs in comparison.py, since train.py must stay an ordinary DDP script.
"""
