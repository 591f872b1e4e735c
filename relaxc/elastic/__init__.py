"""Elastic training: lets a run go on when workers fail, leave or join. layer.py connects it with a `Worker`."""
