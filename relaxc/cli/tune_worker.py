"""A worker of `relaxc tune --measure`: times iterations of the user's model with several plans, in turns.

The arguments are the texts of --model and --sample, and a JSON list of [plan, iterations]. A plan is a spec or the
absolute path of a compiled plan; "" stands for DistributedDataParallel, and null for no exchange. Worker 0 prints a
JSON list with the seconds of an iteration for each.
"""

from __future__ import annotations

import json
import statistics
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import timedelta
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import relaxc
from relaxc.cli.model_option import load_model
from relaxc.planner.profile.iteration import default_loss
from relaxc.planner.profile.sample import Sample, as_sample, parse_sample
from relaxc.runtime.plan import open_plan

ROUNDS = 5
"""The number of timed rounds. One warm-up round runs before them."""
WARM_UP = 2
"""Iterations at the start of a turn that are not timed: no delayed exchange is in flight yet, so they are too fast."""
TIMEOUT = timedelta(minutes=5)


@dataclass
class Workload:
    forward: Callable[..., Any]
    optimizer: torch.optim.Optimizer
    iterations: int
    """The iterations of a turn: a period of the plan."""
    finish: Callable[[], Any]
    """Waits until nothing is in flight, so that the next run has the link for itself."""
    seconds: list[float] = field(default_factory=list)

    def turn(self, sample: Sample) -> None:
        dist.barrier()
        self._train(sample, WARM_UP)
        start = time.perf_counter()
        self._train(sample, self.iterations)
        self.seconds.append((time.perf_counter() - start) / self.iterations)
        self.finish()

    def _train(self, sample: Sample, iterations: int) -> None:
        for _ in range(iterations):
            default_loss(self.forward(*sample.args, **sample.kwargs)).backward()  # type: ignore[no-untyped-call]
            self.optimizer.step()
            self.optimizer.zero_grad()


def start_run(model: nn.Module, spec: str | None, iterations: int) -> Workload:
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-4)
    if spec is None:
        return Workload(model, optimizer, iterations, lambda: None)
    if not spec:
        return Workload(DistributedDataParallel(model), optimizer, iterations, lambda: None)
    plan = open_plan(Path(spec)) if spec.startswith("/") else relaxc.compile(spec)
    relaxed = plan.attach(model, optimizer)
    return Workload(model, optimizer, iterations, relaxed.state_dict)


def main() -> None:
    model, sample_text, runs_text = sys.argv[1:]
    torch.set_num_threads(1)
    dist.init_process_group("gloo", timeout=TIMEOUT)
    sample = as_sample(parse_sample(sample_text))
    runs = [start_run(load_model(model), spec, iterations) for spec, iterations in json.loads(runs_text)]
    for round_ in range(ROUNDS + 1):
        for run in runs:
            run.turn(sample)
        if dist.get_rank() == 0:
            print(f"round {round_}", flush=True)  # a worker without output for a long time counts as failed
    if dist.get_rank() == 0:
        print(json.dumps([statistics.median(run.seconds[1:]) for run in runs]), flush=True)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
