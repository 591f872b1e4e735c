"""Runs examples/fine_tune.py on emulated hosts, and collects its output."""

import re
import subprocess
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

from benchmarks.fine_tuning.study import DDP, HOSTS, MBIT, MOST_STEPS, STEPS
from benchmarks.support.results import Row
from benchmarks.support.traffic import traffic_of
from relaxc.tools.hosts.hosts import Hosts, Link, linked_hosts

EXAMPLE = Path(__file__).resolve().parents[2] / "examples" / "fine_tune.py"
LINE = re.compile(r"step (\d+): ([\d.]+) s, peak memory ([\d.]+) GB(?:, held-out loss (\S+))?")
COMPUTING = re.compile(r"relaxc: step \d+: a step computes for ([\d.]+) (m?s)")
SWITCH = re.compile(r"relaxc: .*the run (?:switches|goes back) to (\w+)")
ENVIRONMENT = {
    "OMP_NUM_THREADS": "1",
    "TOKENIZERS_PARALLELISM": "false",
    "LOCAL_WORLD_SIZE": "1",
    "PYTHONPATH": str(EXAMPLE.parents[1]),  # the workers import the relaxc whose plans are in the cache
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


def choice_in(log: str) -> Row:
    """Return the facts about the choice in a run's log.

    `plans` has each plan that the run has switched to, with the number of steps before this switch. `computing` is
    the shortest computation time of a step that the log names, since the first step includes the optimizer's set-up.
    """
    plans = []
    for switch in SWITCH.finditer(log):
        steps = steps_in(log[: switch.start()].splitlines())
        plans.append([max((step.number for step in steps), default=0), switch[1]])
    if not plans:
        raise RuntimeError(f"relaxc has not switched to another plan. Its log was:\n{log}")
    computing = min(float(value) / (1000 if unit == "ms" else 1) for value, unit in COMPUTING.findall(log))
    return {"plans": plans, "computing": computing}


def fine_tune(method: str, model: str, text: Path, target: float) -> Row:
    """Train with DDP or under `relaxc run`, for at least `STEPS` steps and until the loss falls to `target`.

    The lists `seconds` and `megabytes` of the result have the totals after each step, from step 0 on. The megabytes
    are the traffic that host 0 has sent, with all headers. Raises RuntimeError if the script ends too early.
    """
    launcher = [] if method == DDP else [sys.executable, "-m", *method.split(), "--"]
    script = [str(EXAMPLE), model, str(text), "--steps", str(MOST_STEPS), "--output", str(text.parent / "model")]
    row: Row = {"seconds": [], "megabytes": [], "losses": []}
    log: list[str] = []
    with linked_hosts(HOSTS, Link(MBIT)) as hosts:
        for step in steps_in(_start(hosts, [*launcher, sys.executable, *script], log)):
            row["seconds"].append(step.seconds)
            row["megabytes"].append(round(traffic_of(hosts, 0).sent / 1e6, 1))
            if step.loss is not None:
                row["losses"].append([step.number, step.loss])
                if step.number == MOST_STEPS or (step.number >= STEPS and step.loss <= target):
                    choice = {} if method == DDP else choice_in("".join(log))
                    return {**row, "peak_gigabytes": step.peak_gigabytes, **choice}
    raise RuntimeError(f"the run with {method} failed; its error is printed above")


def _start(hosts: Hosts, command: list[str], log: list[str]) -> Iterator[str]:
    """Start the command on each host, and yield the lines that it prints on host 0. They are also added to `log`."""
    port, captured = hosts.free_port(), {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    first, *_ = [
        hosts.spawn(rank, command, env=ENVIRONMENT | hosts.rendezvous(rank, port), **({} if rank else captured))
        for rank in range(hosts.count)
    ]
    for line in map(bytes.decode, first.stdout):
        print(line, end="", flush=True)
        log.append(line)
        yield line
