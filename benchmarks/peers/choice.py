"""Lets a run without a spec choose its plan on the emulated accelerator, and times the steps of this plan.

The plans are scaled down as in benchmarks/steps/timing.py. The choice depends only on ratios of bytes, so it is the
choice for the real model on the real link. The kernels are in the cache.
"""

import time
from dataclasses import replace

import torch
from torch import nn

from benchmarks.quality.trainer import STEPS
from benchmarks.steps.timing import Cluster, mean_seconds, scaled
from benchmarks.support.accelerator import gpt2
from benchmarks.support.results import Row
from benchmarks.support.timing import rounded
from relaxc.adapters.ddp.wrapper import model_of
from relaxc.choice.search import Search
from relaxc.choice.times import SAMPLES
from relaxc.planner.precisions import Candidate
from relaxc.training.plan import Plan

TIMED_SECONDS = 15
QUIET_STEPS = SAMPLES + 4
"""A run has made its choice if it has neither searched nor tried a plan for this many steps."""


def scale_plans(scale: int) -> None:
    """Let the run of this process take scaled plans."""
    plan_of = Search.plan

    def scaled_plan(search: Search, precision: Candidate) -> Plan:
        plan = plan_of(search, precision)
        return replace(plan, manifest=scaled(plan.manifest, scale))

    Search.plan = scaled_plan


class Training:
    """A loop with torch's class, which `relaxc run` has replaced. It reads the run's choice from private attributes."""

    def __init__(self, cluster: Cluster, scale: int) -> None:
        torch.manual_seed(0)
        self._model = nn.parallel.DistributedDataParallel(gpt2(scale, cluster.seconds), bucket_cap_mb=25 / scale)
        self._optimizer = torch.optim.SGD(self._model.parameters(), lr=1e-6, momentum=0.9, fused=True)
        self.watched = model_of(self._model).model
        self.steps = 0

    def step(self) -> None:
        self._model(torch.zeros(())).backward()
        self._optimizer.step()
        self._optimizer.zero_grad()
        self.steps += 1

    def choose(self) -> None:
        """Train until the run has kept a plan. Raises RuntimeError if it stays with torch."""
        quiet = 0
        while quiet < QUIET_STEPS:
            self.step()
            chooser = self.watched.chooser
            is_busy = chooser._policy.trial is not None or chooser.search.is_active  # noqa: SLF001
            quiet = 0 if is_busy or self.watched.precision is None else quiet + 1
            if self.steps > STEPS:
                raise RuntimeError("the run has not chosen a plan")

    def mean_step(self) -> float:
        """Return the mean seconds of a step, over about TIMED_SECONDS."""
        steps = round(TIMED_SECONDS / mean_seconds(self.step, 0, 1))
        return mean_seconds(self.step, 0, max(2, steps))


def time_choice(cluster: Cluster, scale: int) -> Row:
    """Return the plan that a run chooses, the seconds of its step, and the seconds that the earlier steps add."""
    scale_plans(scale)
    training = Training(cluster, scale)
    start = time.monotonic()
    training.choose()
    step = training.mean_step()
    added = time.monotonic() - start - training.steps * step
    return {"step": step, "chosen": training.watched.precision.spec, "added": rounded(added)}
