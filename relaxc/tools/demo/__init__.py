"""Implements `relaxc demo`: comparison.py runs the ordinary script train.py with and without `relaxc run`."""
