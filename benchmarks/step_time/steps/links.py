"""Measures a step of GPT-2 with DDP and with the recommended specs, on several clusters."""

from dataclasses import asdict
from functools import partial

from benchmarks.step_time.steps.timing import Cluster, time_steps
from benchmarks.support.results import Results
from benchmarks.support.training import DDP, NO_EXCHANGE

RESULTS = Results.beside(__file__)
SPECS = ("four_bits", "late_updates")
METHODS = (NO_EXCHANGE, DDP, *SPECS)
CLUSTERS = (
    Cluster(hosts=4, mbit=1000, delay="200us", seconds=0.5),
    Cluster(hosts=2, mbit=1000, delay="200us", seconds=0.5, per_host=4),
)


def measure() -> None:
    for cluster in CLUSTERS:
        RESULTS.measure(partial(time_steps, cluster, METHODS), *SPECS, **asdict(cluster))
