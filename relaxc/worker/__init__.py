"""Runs a built plan on the tensors of one worker. It sets no hooks. Begin with `Worker` in worker.py."""
