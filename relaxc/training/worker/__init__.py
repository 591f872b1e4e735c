"""Runs a plan on the tensors of one worker: `Worker`, and its parts. Begin with worker.py."""
