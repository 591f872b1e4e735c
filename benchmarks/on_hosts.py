"""Runs the workers of a benchmark on hosts, and prints measured figures beside their targets."""

import argparse
import json
import os
import sys
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass
from typing import Any

from relaxc.demo.session import lines, start_worker
from relaxc.hosts.hosts import Hosts, Unavailable


@dataclass(frozen=True)
class Figure:
    """A measured figure and its target, which is a lower bound or, if `at_most`, an upper one."""

    name: str
    target: float
    measured: float
    at_most: bool = False

    @property
    def reached(self) -> bool:
        return self.measured <= self.target if self.at_most else self.measured >= self.target


def pin_to_a_core(rank: int) -> None:
    """Restrict this worker, and the threads that it starts later, to one core. Several workers may share a core."""
    cores = sorted(os.sched_getaffinity(0))
    os.sched_setaffinity(0, {cores[rank % len(cores)]})


def run_workers(hosts: Hosts, script: str, arguments: Sequence[str], per_host: int = 1) -> dict[str, Any]:
    """Run `python script --worker ARGUMENTS` on every host, and return the JSON object that worker 0 prints as its last
    line. Raises WorkerFailed if a worker fails."""
    port = hosts.free_port()
    command = [sys.executable, script, "--worker", *arguments]
    workers = [start_worker(hosts, rank, port, command, per_host) for rank in range(hosts.count * per_host)]
    *_, last = lines(workers)
    result: dict[str, Any] = json.loads(last)
    return result


def main(description: str | None, worker: Callable[[], None], figures: Callable[[], list[Figure]]) -> int:
    """The command line of a benchmark: `--worker` runs one worker, otherwise the figures are measured and printed."""
    parser = argparse.ArgumentParser(description=description)
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--worker", action="store_true", help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.worker:
        worker()
        return 0
    try:
        return show(figures(), arguments.json)
    except Unavailable as error:
        sys.exit(f"this machine can't create hosts, so nothing was measured: {error}")


def show(figures: Sequence[Figure], as_json: bool) -> int:
    """Print the figures. Return 0 if all targets were reached."""
    if as_json:
        print(json.dumps([{**asdict(figure), "reached": figure.reached} for figure in figures], indent=2))
    else:
        for figure in figures:
            bound = "at most" if figure.at_most else "at least"
            verdict = "" if figure.reached else "  MISSED"
            print(f"{figure.name:<80} target {bound} {figure.target:.2f}   measured {figure.measured:.3f}{verdict}")
    return 0 if all(figure.reached for figure in figures) else 1
