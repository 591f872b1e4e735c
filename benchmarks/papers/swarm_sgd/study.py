"""The settings of the study, its runs, and its result files."""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path

from benchmarks.support.results import Results

RESULTS = Results(Path(__file__).with_name("results.jsonl"))
SEARCHES = Results(Path(__file__).with_name("rates.jsonl"))

TARGET = 0.75
"""The held-out loss to reach."""
NETWORK = "6Mbps, 1ms"
STEP_SECONDS, JITTER = 0.1, 0.2
"""A step without its exchange is padded to this time, plus or minus a random fraction of at most JITTER."""
SECONDS, SNAPSHOT_SECONDS = 26.0, 0.5
"""The longest time of a run, and the time between two points of its loss curve."""
LEAST_SLEEP = 0.2
"""A run that had less than this fraction of its padded time left for sleep may have been slowed by the cores."""

DDP = "DDP"
ASYNCHRONOUS = ("swarm", "swarm_8bit", "adpsgd")
ALGORITHMS = (*ASYNCHRONOUS, "dpsgd", "sgp", "local_sgd", DDP)
WORKERS = (4, 8, 16)
DATA = {"equal": "IID data", "divided": "non-IID data"}
"""The values of `Run.data` in the saved results, each with its label."""
GRAPHS = {"swarm": ("complete", "ring", "star"), "dpsgd": ("hypercube", "ring")}
GRAPH_WORKERS = 8
"""The number of workers with which the GRAPHS are compared."""
OWN_GRAPH = {"swarm": "complete", "dpsgd": "ring"}
"""The graphs that the specs of the library use."""


@dataclass(frozen=True)
class Stragglers:
    """Slow steps: each step of the first `workers` workers takes `slowdown` times as long, with this `probability`."""

    label: str
    workers: int = 0
    slowdown: float = 1
    probability: float = 1


STRAGGLERS = {
    "none": Stragglers("no straggler"),
    "persistent": Stragglers("one worker is 4 times as slow", workers=1, slowdown=4),
    "transient": Stragglers("1 step in 20 is 10 times as slow", workers=GRAPH_WORKERS, slowdown=10, probability=0.05),
}
STRAGGLER_ALGORITHMS = ("swarm", "local_sgd", DDP)
STRAGGLER_NETWORK, STRAGGLER_SECONDS = "100Mbps, 1ms", 60.0
"""The link is fast, so that DDP is about as fast as the other algorithms if there is no straggler."""
STRAGGLER_SEEDS = (0, 2, 3)
"""Seed 1 is left out, because the learning rate search uses it."""


@dataclass(frozen=True)
class Run:
    """The settings of a run.

    Attributes:
        algorithm: The name of a spec of the library, or DDP for PyTorch's DistributedDataParallel.
        workers: The number of workers. Each has its own emulated host.
        data: "equal" if all workers draw from all images, "divided" if each has a part of the images sorted by class.
        graph: A topology, or empty for the spec's own topology.
        rate_factor: The learning rate of the run, as a multiple of the rate that the search has found.
        stragglers: A key of STRAGGLERS for a run on the fast link, or empty for a run on the slow link.
        seed: It selects the first weights, the batches and the times of the steps.
    """

    algorithm: str
    workers: int
    data: str
    graph: str = ""
    rate_factor: float = 1
    stragglers: str = ""
    seed: int = 0

    @property
    def spec(self) -> str:
        """The text of the spec. For DDP it is the spec that computes the same weights, which the simulator needs."""
        if self.algorithm == DDP:
            return "relax gradients"
        topology = f"ready_pairs({self.graph})" if self.algorithm == "swarm" else self.graph
        return f"relax with {self.algorithm}" + (f" {{ topology = {topology} }}" if self.graph else "")


ALONE = Run(DDP, 1, "equal")
DOUBLED_RATES = [Run(name, 16, "equal", rate_factor=2) for name in ("swarm", "swarm_8bit")]
"""Runs with the rate that is best for `swarm_blocking` with 16 workers. They show why `rate_of` takes a smaller one."""


def on_graph(algorithm: str, data: str, graph: str) -> Run:
    """Return the run of an algorithm on one of its GRAPHS."""
    return Run(algorithm, GRAPH_WORKERS, data, "" if graph == OWN_GRAPH[algorithm] else graph)


def straggler_runs(algorithm: str, stragglers: str) -> list[Run]:
    """Return the run of each seed."""
    return [Run(algorithm, GRAPH_WORKERS, "equal", stragglers=stragglers, seed=seed) for seed in STRAGGLER_SEEDS]


def runs() -> list[Run]:
    """Return all runs of the study."""
    by_workers = [Run(name, workers, data) for workers in WORKERS for data in DATA for name in ALGORITHMS]
    by_graph = [on_graph(name, data, graph) for data in DATA for name in GRAPHS for graph in GRAPHS[name]]
    by_stragglers = [run for kind in STRAGGLERS for name in STRAGGLER_ALGORITHMS for run in straggler_runs(name, kind)]
    return list(dict.fromkeys([*by_stragglers, ALONE, *by_workers, *by_graph, *DOUBLED_RATES]))


def time_to_target(losses: Sequence[float], interval: float) -> float:
    """Return when a curve with one point in each `interval` first falls to TARGET, or infinity if it never does.

    The curve starts at time 0, and is a straight line between two points.
    """
    for index, (before, after) in enumerate(pairwise(losses)):
        if after <= TARGET:
            return interval * (index + (before - TARGET) / (before - after))
    return math.inf
