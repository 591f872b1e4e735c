"""Implements `relaxc demo`: comparison.py runs the ordinary script train.py in three ways."""
