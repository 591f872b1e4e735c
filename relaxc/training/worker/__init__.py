"""Follows the training loop of the script: `Worker`, and the hooks that call it."""
