"""Replaces the clock of `relaxc predict` in the script that imports this module. Each reading takes 0.1 ms."""

import time
from types import SimpleNamespace

import torch  # noqa: F401 - relaxc imports the recorder after torch, which would be a cycle if the recorder came first

from relaxc.integrations.run import recorder

_now = 0.0


def sleep(seconds: float) -> float:
    """Advance the clock without waiting, and return its time."""
    global _now  # noqa: PLW0603
    _now += seconds
    return _now


recorder.time = SimpleNamespace(perf_counter=lambda: sleep(1e-4), sleep=time.sleep)
