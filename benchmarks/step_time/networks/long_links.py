"""Measures the time of a step on two hosts with a long link, with and without lost packets.

The model has 370 tensors and 16.8 MB of gradients.
"""

from functools import partial

import torch

from benchmarks.step_time.steps.timing import mean_seconds
from benchmarks.support.results import Results, Row
from benchmarks.support.training import DDP, perceptron, training_step
from benchmarks.support.workers import on_workers

RESULTS = Results.beside(__file__)
HOSTS, LAYERS, WIDTH = 2, 185, 150
NETWORKS = ("200Mbps, 25ms", "200Mbps, 25ms, 0.02%")
SPECS = {
    "DDP": DDP,
    "8 connections": "cluster { connections = 8 }\nrelax gradients",
    "four_bits": "four_bits",
}
WARM_UP, TIMED = 2, 6
STEP_FACTORS = {"four_bits": 7}
"""A method with fewer bytes makes more steps, so that each method loses about the same number of packets."""


def step_seconds() -> Row:
    """Return the mean step of each method. The methods don't take turns, since TCP shrinks its window in a pause."""
    inputs, seconds = torch.randn(32, WIDTH), {}
    for name, spec in SPECS.items():
        step, factor = training_step(perceptron(LAYERS, WIDTH), spec, inputs), STEP_FACTORS.get(name, 1)
        seconds[name] = mean_seconds(step, factor * WARM_UP, factor * TIMED)
    return seconds


def measure() -> None:
    specs = [spec for spec in SPECS.values() if spec != DDP]
    for network in NETWORKS:
        RESULTS.measure(partial(on_workers, step_seconds, HOSTS, network), *specs, network=network)
