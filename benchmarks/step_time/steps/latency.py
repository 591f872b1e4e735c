"""Measures what the further exchanges of a vocabulary add to a step of `late_updates` that the latency limits."""

from dataclasses import asdict
from functools import partial

import torch

from benchmarks.step_time.steps.timing import (
    SCALE,
    Cluster,
    Method,
    make_step,
    mean_seconds,
    on_cluster,
    period_of,
    prepare,
)
from benchmarks.support.gpt2 import gpt2
from benchmarks.support.results import Results, Row

RESULTS = Results.beside(__file__)
METHODS = {"late_updates": Method("late_updates"), "without the vocabulary": Method("relax with late_updates")}
CLUSTER = Cluster(hosts=4, mbit=10_000, delay="200ms", seconds=0.2)
WARM_UP = 10
"""The steps before the timed period, in which TCP opens its window."""


def step_seconds() -> Row:
    """Return the mean step of each method. The methods don't take turns, since TCP shrinks its window in a pause."""
    period, seconds = period_of("late_updates", CLUSTER.hosts), {}
    for name, method in METHODS.items():
        torch.manual_seed(0)
        seconds[name] = mean_seconds(make_step(method, gpt2(SCALE, CLUSTER.seconds), SCALE), WARM_UP, period)
    return seconds


def measure() -> None:
    prepare(METHODS, SCALE)
    RESULTS.measure(partial(on_cluster, CLUSTER, step_seconds), **asdict(CLUSTER))
