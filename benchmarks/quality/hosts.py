"""Trains `late_updates` on 2 hosts with 8 processes each. The scale is DDP with 16 workers."""

from dataclasses import asdict

from benchmarks.quality.results import hash_of
from benchmarks.quality.suite import MANY_WORKERS
from benchmarks.quality.training import Run, train
from benchmarks.support.results import Results

RESULTS = Results.beside(__file__)
RUN, PER_HOST = Run("late_updates", **MANY_WORKERS), 8


def measure() -> None:
    RESULTS.measure(lambda: asdict(train(RUN, RUN.spec, PER_HOST)), hash=hash_of(RUN))
