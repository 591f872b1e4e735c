"""Runs examples/fine_tune.py on emulated hosts, and collects its output."""

import json
import os
import re
import subprocess
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

from benchmarks.end_to_end.fine_tuning.study import ALONE, FP16_HOOK, HOSTS, NAMED_SPECS, POWERSGD, WITH_RELAXC, Setting
from benchmarks.support.results import Row
from benchmarks.support.traffic import traffic_of
from relaxc.tools.hosts.hosts import Hosts, Link, linked_hosts

EXAMPLE = Path(__file__).resolve().parents[3] / "examples" / "fine_tune.py"
LINE = re.compile(r"step (\d+): ([\d.]+) s, peak memory ([\d.]+) GB, ([\d.]+) s of CPU[^,]*(?:, held-out loss (\S+))?")
HOOKS = {FP16_HOOK: "fp16", POWERSGD: "powersgd"}
ENVIRONMENT = {
    "OMP_NUM_THREADS": "1",
    "TOKENIZERS_PARALLELISM": "false",
    "LOCAL_WORLD_SIZE": "1",
    "PYTHONPATH": str(EXAMPLE.parents[1]),  # the workers import the relaxc whose plans are in the cache
    "HF_HUB_OFFLINE": "1",  # emulated hosts reach only each other
    "HF_HUB_DISABLE_PROGRESS_BARS": "1",
}


class Step(NamedTuple):
    """A line of the example's output. Step 0 is the state before the first step."""

    number: int
    seconds: float
    peak_gigabytes: float
    loss: float | None
    pass_seconds: float = 0.0
    """The processor time of the training thread in the forward and the backward pass."""


def steps_in(lines: Iterable[str]) -> Iterator[Step]:
    """Yield the steps that the example reports in these lines."""
    for line in lines:
        if found := LINE.match(line):
            number, seconds, gigabytes, passes, loss = found.groups()
            yield Step(int(number), float(seconds), float(gigabytes), float(loss) if loss else None, float(passes))


def fine_tune(method: str, setting: Setting, model: str, text: Path, evaluate_every: int = 1) -> Row:
    """Train the model in the folder `model` with a method. The run writes its files beside `text`.

    In the result, `seconds` has the time after each step, from step 0 on. `losses` has the step and the held-out loss
    of each evaluation. `megabytes` is the traffic that host 0 has sent, with all headers.
    Raises RuntimeError if the script fails.
    """
    workers, summary = 1 if method == ALONE else HOSTS, text.with_name("summary.json")
    has_relaxc = method in WITH_RELAXC
    spec = [f"--spec={NAMED_SPECS[method]}"] if method in NAMED_SPECS else []
    command = [
        *([sys.executable, "-m", "relaxc", "run", *spec, f"--report={summary}", "--"] if has_relaxc else []),
        sys.executable, str(EXAMPLE), model, str(text), f"--output={text.with_name('trained')}",
        f"--steps={setting.most_steps}", f"--batch={setting.global_batch // workers}", f"--length={setting.length}",
        f"--held-out={setting.held_out}", f"--target-loss={setting.target}",
        f"--evaluate-from={setting.evaluate_from}", f"--evaluate-every={evaluate_every}",
        *([f"--hook={HOOKS[method]}"] if method in HOOKS else []),
    ]  # fmt: skip
    with linked_hosts(HOSTS, Link(setting.mbit)) as hosts:
        steps = list(steps_in(_output_of(command, hosts, workers)))
        sent = traffic_of(hosts, 0).sent
    plans = json.loads(summary.read_bytes())["plans"] if has_relaxc else []
    return {
        "seconds": [step.seconds for step in steps],
        "pass_seconds": [step.pass_seconds for step in steps[1:]],
        "losses": [[step.number, step.loss] for step in steps if step.loss is not None],
        "megabytes": round(sent / 1e6, 2),
        "peak_gigabytes": steps[-1].peak_gigabytes,
        "plans": [[plan["plan"], plan["steps"]] for plan in plans],
    }


def _output_of(command: list[str], hosts: Hosts, workers: int) -> Iterator[str]:
    """Run the command on the first `workers` hosts, each on its own core. Print and yield the lines of host 0."""
    port, cores = hosts.free_port(), sorted(os.sched_getaffinity(0))
    first, *_ = [
        hosts.spawn(
            rank,
            ["taskset", "--cpu-list", str(cores[rank]), *command],
            env=ENVIRONMENT | (hosts.rendezvous(rank, port) if workers > 1 else {}),
            stdout=None if rank else subprocess.PIPE,
        )
        for rank in range(workers)
    ]
    with first.stdout as output:
        for line in map(bytes.decode, output):
            print(line, end="", flush=True)
            yield line
    if first.wait():
        raise RuntimeError("the fine-tuning has failed; its error is printed above")
