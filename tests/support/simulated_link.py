"""Lets the autotuner pick its plan from invented times, since no test may depend on a clock.

The policy, the formula, the reports and the switches are the real ones. The builds run in the test's own processes, so
the steps of all switches are the same in each run.
"""

import math
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import loops
import pytest
import torch.distributed as dist
from invented_efficiencies import invent
from log_lines import logged
from pretended_hosts import on_host
from waiting import HANG

from relaxc.autotune import observer, policy, preparer, tuner
from relaxc.autotune.summary import RunRecord
from relaxc.autotune.timer import StepTimer
from relaxc.autotune.times import StepSample
from relaxc.model.profile import BACKWARD_FRACTION
from relaxc.predict.cost_model import CANDIDATES, Candidate

COMPUTING = 0.1
"""The seconds for which each step computes."""
TORCH = "allreduce"
"""The name of torch's own exchange in the tests."""
BOTH_PLANS = ("four_bits", "three_bits")
FRACTIONS = {TORCH: 1.0, "four_bits": 0.14, "three_bits": 0.11, "two_bits": 0.07}
"""The wait of a plan as a fraction of DDP's wait."""


@dataclass
class Link:
    """The invented times, which a test may change at any step, and the record of the run."""

    wait: float
    """The seconds for which a step of DDP waits."""
    computing: dict[str, float] = field(default_factory=dict)
    """The seconds of computing of the plans that don't compute for COMPUTING."""
    plans: Sequence[str] = ("four_bits",)
    """The autotuner's candidates. They are read only at the start, as `latency` is."""
    latency: float = 50e-6
    connect_seconds: float = HANG
    """The limit for each wait of a plan that connects."""
    build_errors: dict[str, str] = field(default_factory=dict)
    builds: list[str] = field(default_factory=list)
    """The plans that this process has begun to build."""
    lines: list[str] = field(default_factory=list)

    @property
    def plan(self) -> str:
        """The name of the plan that the autotuner has picked for the next step."""
        return name_of(_autotuner()._policy.candidate if tuner._autotuners else None)

    def summary(self) -> RunRecord:
        _autotuner().summary.update()
        return _autotuner().summary.as_record()


def name_of(candidate: Candidate | None) -> str:
    return TORCH if candidate is None else candidate.spec


def _autotuner() -> tuner.Autotuner:
    return tuner._autotuners[dist.group.WORLD]


@contextmanager
def simulated_link(hosts: str, wait: float, **changes: Any) -> Iterator[Link]:
    """Put this process on its pretended host, and give its steps the times of a `Link` with these `changes`."""
    link, read = Link(wait, **changes), StepTimer._read

    def read_invented(timer: StepTimer, ended: Any) -> Any:
        sample = read(timer, ended)
        waited = sample.steps * link.wait * FRACTIONS[link.plan]
        seconds = sample.steps * link.computing.get(link.plan, COMPUTING) + waited
        overlap = sample.steps * BACKWARD_FRACTION * COMPUTING
        return StepSample(sample.number, sample.steps, seconds, [waited], waited, overlap, waited, waited)

    def build(spec: str, _device: Any, dtypes: Any, *_: Any, **__: Any) -> Any:
        link.builds.append(spec)
        error = link.build_errors.get(spec, "")
        return SimpleNamespace(is_ready=not error, error=error, dtypes=dtypes, plan=None if error else loops.plan(spec))

    with ExitStack() as stack:
        invent(stack.enter_context(pytest.MonkeyPatch.context()))
        stack.enter_context(on_host(hosts, dist.get_rank()))
        stack.enter_context(patch.dict(tuner._autotuners, clear=True))
        stack.enter_context(patch.object(StepTimer, "_read", read_invented))
        stack.enter_context(patch.object(preparer, "PlanBuild", build))
        stack.enter_context(patch.object(policy, "CANDIDATES", tuple(p for p in CANDIDATES if p.spec in link.plans)))
        stack.enter_context(patch.dict(observer._observers, clear=True))
        stack.enter_context(patch("relaxc.autotune.summary._written_summaries"))
        stack.enter_context(patch("relaxc.autotune.reports.measure_latency", return_value=link.latency))
        stack.enter_context(patch("relaxc.autotune.reports.time", SimpleNamespace(monotonic=lambda: 0.0)))
        stack.enter_context(patch.object(tuner, "CONNECT_SECONDS", link.connect_seconds))
        stack.enter_context(patch("relaxc.autotune.bottleneck_search.LONG_RUN", math.inf))  # A thread logs that line.
        link.lines = stack.enter_context(logged())
        yield link
