"""Detects mistakes of the training loop, and replicas that have diverged, while a plan runs."""
