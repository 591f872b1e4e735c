"""Follows the user's training loop: hooks, the events of an iteration, and checks for mistakes."""
