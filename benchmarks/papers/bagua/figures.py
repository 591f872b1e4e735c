"""The step times, efficiencies and speedups of the study, computed from its result files."""

import math

import numpy as np

from benchmarks.papers.bagua import settings
from benchmarks.papers.bagua.settings import ABLATION, ALGORITHMS, ASYNCHRONOUS, DDP, LEARNING, STEP_TIMES, Network

TIE = 1.1
"""Algorithms whose times to a loss differ by less than this factor count as equal."""


def step_time(model: str, network: Network, algorithm: str) -> float:
    """Return the median milliseconds of a step."""
    return STEP_TIMES.one(model=model, network=network.link)[algorithm]["milliseconds"]


def horovod_time(model: str, network: Network) -> float:
    """Return the median milliseconds of Horovod's step, in the faster of f32 and fp16."""
    return min(settings.HOROVOD.one(network=network.link)[model].values())


def steps_per_average(model: str, network: Network) -> float:
    return STEP_TIMES.one(model=model, network=network.link)[ASYNCHRONOUS]["steps_per_average"]


def variant_time(model: str, variant: str) -> float:
    """Return the median milliseconds of a step in the ablation."""
    return ABLATION.one(model=model)[variant]["milliseconds"]


def slowdown(model: str, variant: str, complete: str = settings.COMPLETE) -> float:
    return variant_time(model, variant) / variant_time(model, complete)


def efficiency(model: str, algorithm: str, period: int | None = None) -> float:
    """Return the steps that DDP needs for the held-out loss of a training, divided by the steps of the training."""
    return LEARNING.one(model=model, algorithm=algorithm, period=period, steps=settings.TRAINING_STEPS)["efficiency"]


def efficiency_on(model: str, network: Network, algorithm: str) -> float:
    """Return the efficiency on a network. For `async_average` it is interpolated between the trained periods."""
    if algorithm != ASYNCHRONOUS:
        return efficiency(model, algorithm)
    trained = [efficiency(model, algorithm, period) for period in settings.AVERAGE_PERIODS]
    return float(np.interp(math.log(steps_per_average(model, network)), np.log(settings.AVERAGE_PERIODS), trained))


def speedup(model: str, network: Network, algorithm: str) -> float:
    """Return how many times as fast as DDP an algorithm reaches a loss, from its step time and its efficiency.

    The warm-up of `qadam` counts with the step time of `allreduce`.
    """
    milliseconds = step_time(model, network, algorithm)
    if algorithm == "qadam":
        milliseconds += settings.QADAM_WARM_UP * (step_time(model, network, "allreduce") - milliseconds)
    return step_time(model, network, DDP) / milliseconds * efficiency_on(model, network, algorithm)


def speedup_alone(model: str, network: Network) -> float:
    """Return the speedup of one worker that only computes."""
    return step_time(model, network, DDP) / (1000 * settings.COMPUTATION) * efficiency(model, settings.ALONE)


def winners(model: str, network: Network) -> list[str]:
    """Return the algorithm that reaches a loss first, and after it the algorithms that count as equal to it."""
    speedups = {algorithm: speedup(model, network, algorithm) for algorithm in ALGORITHMS}
    ranked = sorted(speedups, key=speedups.__getitem__, reverse=True)
    return [algorithm for algorithm in ranked if TIE * speedups[algorithm] > speedups[ranked[0]]]
