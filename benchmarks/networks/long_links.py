"""Measures the time of a step on two hosts with a long link, with and without lost packets.

The model has 370 tensors and 16.8 MB of gradients.
"""

from functools import partial

import torch

from benchmarks.support.results import Results, Row
from benchmarks.support.timing import Job, in_turns, seconds_of_all
from benchmarks.support.training import DDP, perceptron, training_step
from benchmarks.support.workers import on_workers

RESULTS = Results.beside(__file__)
HOSTS, LAYERS, WIDTH, ROUNDS = 2, 185, 150, 5
NETWORKS = ("200Mbps, 25ms", "200Mbps, 25ms, 0.02%")
SPECS = {
    "DDP": DDP,
    "8 connections": "cluster { connections = 8 }\nrelax gradients",
    "4bit": "relax gradients { compress = 4bit }",
}


def seconds_of_warm_step(step: Job) -> float:
    """Time a step after an untimed step, because TCP shrinks its window while the other methods take their turns."""
    step()
    return seconds_of_all(step)


def step_seconds() -> Row:
    inputs = torch.randn(32, WIDTH)
    steps = {name: training_step(perceptron(LAYERS, WIDTH), spec, inputs) for name, spec in SPECS.items()}
    return in_turns(steps, ROUNDS, seconds_of_warm_step)


def measure() -> None:
    for network in NETWORKS:
        RESULTS.measure(partial(on_workers, step_seconds, HOSTS, network), network=network)
