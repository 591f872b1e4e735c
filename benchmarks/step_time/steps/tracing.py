"""Measures a step of `four_bits` with the FX trace, and with the observed order that a run without a trace takes.

The backward pass can nearly hide the exchange on this link. The timed steps come after the change of the order.
"""

from dataclasses import asdict
from functools import partial

from benchmarks.step_time.steps.timing import Cluster, Method, time_steps
from benchmarks.support.results import Results

RESULTS = Results.beside(__file__)
CLUSTER = Cluster(hosts=2, mbit=2000, delay="200us", seconds=0.5)


def measure() -> None:
    for reverse in (False, True):
        methods = {"traced": Method("four_bits", True, reverse), "untraced": Method("four_bits", False, reverse)}
        RESULTS.measure(partial(time_steps, CLUSTER, methods), reverse=reverse, **asdict(CLUSTER))
