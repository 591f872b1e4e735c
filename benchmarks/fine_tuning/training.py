"""Runs examples/fine_tune.py on emulated hosts, and collects its output."""

import re
import subprocess
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

from benchmarks.fine_tuning.study import DDP, HOSTS, MOST_STEPS, NETWORK, STEPS
from benchmarks.support.results import Row
from benchmarks.support.traffic import traffic_of
from relaxc.tools.hosts.hosts import Hosts, Link, linked_hosts

EXAMPLE = Path(__file__).resolve().parents[2] / "examples" / "fine_tune.py"
LINE = re.compile(r"step (\d+): ([\d.]+) s, peak memory ([\d.]+) GB(?:, held-out loss (\S+))?")
ENVIRONMENT = {
    "OMP_NUM_THREADS": "1",
    "TOKENIZERS_PARALLELISM": "false",
    "LOCAL_WORLD_SIZE": "1",
    "HF_HUB_OFFLINE": "1",  # emulated hosts reach only each other
}


class Step(NamedTuple):
    """A line of the example's output. Step 0 is the state before the first step."""

    number: int
    seconds: float
    peak_gigabytes: float
    loss: float | None


def steps_in(lines: Iterable[str]) -> Iterator[Step]:
    """Return the steps that the example reports in these lines."""
    for line in lines:
        if found := LINE.match(line):
            yield Step(int(found[1]), float(found[2]), float(found[3]), float(found[4]) if found[4] else None)


def fine_tune(method: str, model: str, text: Path, target: float) -> Row:
    """Train with DDP or with the spec `method`, for at least `STEPS` steps and until the loss falls to `target`.

    The lists `seconds` and `megabytes` of the result have the totals after each step, from step 0 on. The megabytes
    are the traffic that host 0 has sent, with all headers. Raises RuntimeError if the script ends too early.
    """
    launcher = [] if method == DDP else [sys.executable, "-m", "relaxc", "run", "--spec", method, "--"]
    script = [str(EXAMPLE), model, str(text), "--steps", str(MOST_STEPS), "--output", str(text.parent / method)]
    row: Row = {"seconds": [], "megabytes": [], "losses": []}
    with linked_hosts(HOSTS, Link.parse(NETWORK)) as hosts:
        for step in steps_in(_start(hosts, [*launcher, sys.executable, *script])):
            print(method, step, flush=True)
            row["seconds"].append(step.seconds)
            row["megabytes"].append(round(traffic_of(hosts, 0).sent / 1e6, 1))
            if step.loss is not None:
                row["losses"].append([step.number, step.loss])
                if step.number == MOST_STEPS or (step.number >= STEPS and step.loss <= target):
                    return {**row, "peak_gigabytes": step.peak_gigabytes}
    raise RuntimeError(f"the run with {method} failed; its error is printed above")


def _start(hosts: Hosts, command: list[str]) -> Iterator[str]:
    """Start the command on each host, and return the lines that it prints on host 0."""
    port = hosts.free_port()
    first, *_ = [
        hosts.spawn(
            rank, command, env=ENVIRONMENT | hosts.rendezvous(rank, port), stdout=None if rank else subprocess.PIPE
        )
        for rank in range(hosts.count)
    ]
    return map(bytes.decode, first.stdout)
