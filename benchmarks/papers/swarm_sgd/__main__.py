"""Repeats SwarmSGD's study: the seconds to one held-out loss, by algorithm, number of workers, data and graph.

It measures the runs that results.jsonl lacks, and then writes the tables and plots of docs/studies/swarm-sgd.md. All
runs together take about 30 minutes. Run it on a quiet machine with at least two cores.
"""

import argparse
from dataclasses import asdict
from functools import partial

import torch

from benchmarks.papers.swarm_sgd.rates import rate_of
from benchmarks.papers.swarm_sgd.study import GRAPH_WORKERS, LEAST_SLEEP, RESULTS, SEARCHES, runs
from benchmarks.papers.swarm_sgd.training import measure
from benchmarks.publish import publish
from benchmarks.support.results import parse_arguments


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--workers", type=int, nargs="+", help="measure only the runs with these numbers of workers")
    parser.add_argument("--slowed", action="store_true", help="repeat the runs that the cores may have slowed")
    arguments = parse_arguments(parser, RESULTS, SEARCHES)
    if arguments.slowed:
        RESULTS.forget(lambda row: row["sleep"] < LEAST_SLEEP)
    torch.set_num_threads(1)
    for run in runs():
        if not arguments.workers or run.workers in arguments.workers:
            RESULTS.measure(partial(measure, run, rate_of(run)), **asdict(run))
    if all(RESULTS.rows(**asdict(run)) for run in runs() if run.workers <= GRAPH_WORKERS):  # the plots need these runs
        publish("papers.swarm_sgd")


if __name__ == "__main__":
    main()
