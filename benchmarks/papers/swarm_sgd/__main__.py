"""Repeats SwarmSGD's study: the seconds to one held-out loss, by algorithm, workers, data, graph and stragglers.

It measures the runs that results.jsonl lacks, and then writes the tables and plots of docs/studies/swarm-sgd.md. All
runs together take about 35 minutes. Run it on a quiet machine with at least two cores.
"""

import argparse
from dataclasses import asdict
from functools import partial

import torch

from benchmarks.papers.swarm_sgd.rates import rate_of
from benchmarks.papers.swarm_sgd.study import (
    LEAST_SLEEP,
    NETWORK,
    RESULTS,
    SEARCHES,
    SECONDS,
    STRAGGLER_NETWORK,
    STRAGGLER_SECONDS,
    runs,
)
from benchmarks.papers.swarm_sgd.training import measure
from benchmarks.publish import publish
from benchmarks.support.results import parse_arguments


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--slowed", action="store_true", help="repeat the runs that the cores may have slowed")
    arguments = parse_arguments(parser, RESULTS, SEARCHES)
    if arguments.slowed:
        RESULTS.forget(lambda row: row["sleep"] < LEAST_SLEEP)
    torch.set_num_threads(1)
    for run in runs():
        seconds, network = (STRAGGLER_SECONDS, STRAGGLER_NETWORK) if run.stragglers else (SECONDS, NETWORK)
        RESULTS.measure(partial(measure, run, rate_of(run), seconds, network), **asdict(run))
    publish("papers.swarm_sgd")


if __name__ == "__main__":
    main()
