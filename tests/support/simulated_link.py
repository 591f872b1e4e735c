"""Lets a run without a spec choose its plan from invented times, since no test may depend on a clock.

The policy, the planner, the reports and the switches are the real ones. The planner and the builds run in the test's
own processes, so the steps of all switches are the same in each run.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from functools import cache
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import loops
import msgspec
import pytest
import torch.distributed as dist
from efficiencies import invent_for_shipped_ladder
from log_lines import logged
from pretended_hosts import on_host

from relaxc.choice import chooser, search
from relaxc.choice.account import Account, RunRecord
from relaxc.choice.timer import StepTimer
from relaxc.planner import inquiry, ladder, measurements
from relaxc.run_environment import UP_TO

COMPUTING = 0.1
"""The seconds for which each step computes."""
SHARES = {"allreduce": 1.0, "bf16": 0.5, "four_bits": 0.14, "three_bits": 0.11, "two_bits": 0.08}
SHARES |= {"late_embeddings": 0.14, "late_gradients": 0.1}
"""The wait of a rung as a share of DDP's wait. The rungs with local steps have `OTHER_SHARE`."""
OTHER_SHARE = 0.001
AMPLE_MEMORY = 100_000_000


@dataclass
class Link:
    """The invented times, which a test may change at any step, and the record of the run."""

    wait: float
    """The seconds for which a step of DDP waits."""
    computing: dict[str, float] = field(default_factory=dict)
    """The seconds of computing of the rungs that don't compute for COMPUTING."""
    wanted: Callable[[inquiry.Candidate], bool] = lambda _: True
    """Says which of the planner's candidates the answer keeps."""
    efficiencies: dict[str, float] = field(default_factory=dict)
    """The efficiencies that differ from those of `invent_for_shipped_ladder`. They are read only at the start."""
    measures_data: bool = False
    """Whether the run measures the heterogeneity. Otherwise it takes local steps at once, which shortens a test."""
    build_errors: dict[str, str] = field(default_factory=dict)
    questions: list[inquiry.Question] = field(default_factory=list)
    lines: list[str] = field(default_factory=list)

    @property
    def rung(self) -> str:
        """The name of the rung that the run has chosen."""
        return ladder.shipped().names[_chooser()._policy.rung if chooser._choosers else 0]

    def account(self) -> RunRecord:
        _chooser().watch.record()
        return _chooser().account.summary()


def _chooser() -> chooser.Chooser:
    return chooser._choosers[dist.group.WORLD]


@cache
def _answer(question: bytes, _efficiencies: str) -> inquiry.Predictions:
    """Many tests ask the same question, and an answer takes a second."""
    return inquiry.answer(msgspec.json.decode(question, type=inquiry.Question))


def only(*names: str) -> Callable[[inquiry.Candidate], bool]:
    return lambda candidate: candidate.name in names


@contextmanager
def simulated_link(
    hosts: str, wait: float, up_to: str | None = None, environment: Mapping[str, str] = {}, **changes: Any
) -> Iterator[Link]:
    """Put this process on its pretended host, and give its steps the times of a `Link` with these `changes`."""
    link, read = Link(wait, **changes), StepTimer._read

    def read_invented(timer: StepTimer, ended: Any) -> Any:
        sample = read(timer, ended)
        waited = sample.steps * link.wait * SHARES.get(link.rung, OTHER_SHARE)
        seconds = sample.steps * link.computing.get(link.rung, COMPUTING) + waited
        return msgspec.structs.replace(sample, seconds=seconds, waits=[waited], in_flight=waited)

    def ask(question: inquiry.Question, *_: Any) -> Any:
        link.questions.append(question)
        spare = None if question.spare_memory is None else min(question.spare_memory, AMPLE_MEMORY)
        asked = msgspec.structs.replace(question, latency=50e-6, spare_memory=spare)
        answer = _answer(msgspec.json.encode(asked), repr(measurements.by_task()))
        kept = tuple(filter(link.wanted, answer.candidates))
        return SimpleNamespace(result=msgspec.structs.replace(answer, candidates=kept), error="")

    def build(spec: str, _device: Any, dtypes: Any, *_: Any, **__: Any) -> Any:
        error = link.build_errors.get(spec, "")
        return SimpleNamespace(is_ready=not error, error=error, dtypes=dtypes, plan=None if error else loops.plan(spec))

    with ExitStack() as stack:
        invent_for_shipped_ladder(stack.enter_context(pytest.MonkeyPatch.context()), **link.efficiencies)
        stack.enter_context(on_host(hosts, dist.get_rank()))
        stack.enter_context(patch.dict(os.environ, {**environment, **({UP_TO: up_to} if up_to else {})}))
        stack.enter_context(patch.dict(chooser._choosers, clear=True))
        stack.enter_context(patch.object(StepTimer, "_read", read_invented))
        stack.enter_context(patch.object(search, "ask", ask))
        stack.enter_context(patch.object(search, "PlanBuild", build))
        if not link.measures_data:
            stack.enter_context(patch.object(chooser.Chooser, "_needs_heterogeneity", return_value=False))
        stack.enter_context(patch.object(Account, "_write"))
        stack.enter_context(patch("relaxc.choice.reports.measure_latency", return_value=50e-6))
        stack.enter_context(patch("relaxc.choice.reports.time", SimpleNamespace(monotonic=lambda: 0.0)))
        link.lines = stack.enter_context(logged())
        yield link
