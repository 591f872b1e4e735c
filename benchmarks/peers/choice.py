"""Lets a run without a spec choose its plan on the emulated accelerator, and times the steps of this plan.

The plans are scaled down as in benchmarks/steps/timing.py. The planner is asked about GPT-2's real shapes on a GPU,
since the measured times are the times of the real model on the real link. The kernels are in the cache.
"""

import time
from dataclasses import replace

import msgspec
import torch
from torch import nn

from benchmarks.quality.trainer import STEPS
from benchmarks.steps.timing import Cluster, mean_seconds, scaled
from benchmarks.support.accelerator import gpt2
from benchmarks.support.results import Row
from benchmarks.support.timing import rounded
from relaxc.background import BackgroundCall
from relaxc.choice import search
from relaxc.choice.policy import LAG_SHARE
from relaxc.choice.times import SAMPLES
from relaxc.planner import ladder
from relaxc.planner.inquiry import Predictions, Question, period_of
from relaxc.planner.traffic import gpt2_parameters
from relaxc.training.plan import Plan

PARAMETERS = gpt2_parameters(12, 768, 50257, 1024)
TIMED_SECONDS = 15
QUIET_STEPS = SAMPLES + 4
"""A run has made its choice if it has neither searched nor tried a plan for this many steps, plus two periods."""


def patch_search(scale: int) -> None:
    """Let this process ask about GPT-2's real shapes, and take scaled plans."""
    ask, plan_of = search.ask, search.Search.plan

    def ask_about_gpt2(question: Question, is_idle: bool) -> BackgroundCall[Predictions]:
        shapes = zip(question.parameters, PARAMETERS, strict=True)
        parameters = tuple(replace(parameter, shape=real.shape) for parameter, real in shapes)
        return ask(msgspec.structs.replace(question, parameters=parameters, device="cuda", spare_memory=None), is_idle)

    def scaled_plan(own_search: search.Search, rung: int) -> Plan | None:
        plan = plan_of(own_search, rung)
        return plan and replace(plan, manifest=scaled(plan.manifest, scale))

    search.ask, search.Search.plan = ask_about_gpt2, scaled_plan


class Training:
    """A loop with torch's class, which `relaxc run` has replaced. It reads the run's choice from private attributes."""

    def __init__(self, cluster: Cluster, scale: int) -> None:
        torch.manual_seed(0)
        self._hosts = cluster.hosts
        self._model = nn.parallel.DistributedDataParallel(gpt2(scale, cluster.seconds), bucket_cap_mb=25 / scale)
        self._optimizer = torch.optim.SGD(self._model.parameters(), lr=1e-6, momentum=0.9, fused=True)
        self.watched = self._model._watched  # noqa: SLF001
        self.steps = 0

    def step(self) -> None:
        self._model(torch.zeros(())).backward()
        self._optimizer.step()
        self._optimizer.zero_grad()
        self.steps += 1

    def choose(self) -> None:
        """Train until the run has kept a plan. Raises RuntimeError if it stays with torch."""
        chooser, quiet = self.watched.start_observer(), 0
        while quiet < QUIET_STEPS + 2 * self.period:
            self.step()
            is_busy = chooser._policy.trial is not None or chooser._search.times is not None  # noqa: SLF001
            quiet = 0 if is_busy or not self.watched.rung else quiet + 1
            if self.steps > STEPS:
                raise RuntimeError("the run has not chosen a plan")

    @property
    def period(self) -> int:
        return period_of(self._model.plan.manifest, self._hosts)

    def mean_step(self) -> float:
        """Return the mean seconds of a step, over whole periods of about TIMED_SECONDS."""
        periods = round(TIMED_SECONDS / mean_seconds(self.step, 0, self.period) / self.period)
        return mean_seconds(self.step, 0, self.period * max(2, periods))


def time_choice(cluster: Cluster, scale: int) -> Row:
    """Return the plan of a run of STEPS steps, the seconds of its step, and the seconds that the earlier steps add.

    A rung with a long period is allowed only late in a run. To save time, the loop adds STEPS to relaxc's step counter
    after the first choice. The steps until the last rung is allowed count with the step time of the first choice.
    """
    patch_search(scale)
    training = Training(cluster, scale)
    start = time.monotonic()
    training.choose()
    early_rung, step = training.watched.rung, training.mean_step()
    skipped = 0.0
    if training.watched.limit > ladder.shipped().limit():
        training.watched.updates += STEPS
        training.choose()
        if training.watched.rung != early_rung:
            manifest = training.watched.plan.manifest
            lag = training.period + max(body.staleness for body in manifest.bodies) - 1
            early_step, step = step, training.mean_step()
            skipped = max(0.0, lag / LAG_SHARE - training.steps) * (early_step - step)
    added = time.monotonic() - start - training.steps * step + skipped
    early, chosen = (ladder.shipped().specs[rung] for rung in (early_rung, training.watched.rung))
    return {"step": step, "chosen": chosen, "early": early, "added": rounded(added)}
