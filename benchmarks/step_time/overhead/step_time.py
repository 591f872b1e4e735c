"""Measures a step with a plan that relaxes nothing, beside a step with DistributedDataParallel.

Two processes on loopback train a model of 108 tensors and 20.3 MB, with and without `gradient_as_bucket_view`.
"""

import statistics
from functools import partial

import torch

from benchmarks.support.results import Results, Row
from benchmarks.support.timing import rounded, seconds_of_all
from benchmarks.support.training import DDP, perceptron, training_step
from benchmarks.support.workers import on_workers

RESULTS = Results.beside(__file__)
SPECS = {"DDP": DDP, "relaxc": "relax gradients"}
WORKERS, LAYERS, WIDTH, BATCH = 2, 54, 306, 16
PAIRS, WARM_UP = 100, 3


def step_seconds(bucket_views: bool) -> Row:
    """Return the median seconds of both steps, and the median ratio of neighbouring steps, which is less noisy."""
    inputs = torch.randn(BATCH, WIDTH)
    steps = [
        (name, training_step(perceptron(LAYERS, WIDTH), spec, inputs, gradient_as_bucket_view=bucket_views))
        for name, spec in SPECS.items()
    ]
    pairs = []
    for _ in range(WARM_UP + PAIRS):
        steps.reverse()  # each goes first equally often, since the first step changes the contents of the caches
        seconds = {name: seconds_of_all(step) for name, step in steps}
        pairs.append({**seconds, "ratio": seconds["relaxc"] / seconds["DDP"]})
    return {name: rounded(statistics.median(pair[name] for pair in pairs[WARM_UP:])) for name in (*SPECS, "ratio")}


def measure() -> None:
    for views in (False, True):
        RESULTS.measure(partial(on_workers, partial(step_seconds, views), WORKERS), workers=WORKERS, bucket_views=views)
