"""Before it takes local steps, a run measures whether the workers' data differ, and chooses by the result."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from pathlib import Path
from typing import Any
from unittest.mock import patch

import loops
import pytest
import torch
import torch.distributed as dist
from choosing import SLOW, count, in_order, reach, rungs_of, with_two_replicas
from efficiencies import SITES
from pool import Pool
from relaxc.choice.heterogeneity import MOST_STEPS
from simulated_link import Link, only, simulated_link
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks

import relaxc
from relaxc.choice.account import describe
from relaxc.choice.search import Search
from relaxc.planner import measurements

WAIT = 1.9
"""The seconds for which a step of DDP waits."""
WITH_SITES = 0.25
"""With this efficiency, `late_updates` reaches a loss later than `four_bits`, but sooner than DDP."""
STEPS = MOST_STEPS + 10
DIFFER = "the workers' data differ"


@contextmanager
def link_with(hosts: str, *names: str, up_to: str = "fastest") -> Iterator[Link]:
    with simulated_link(hosts, WAIT, up_to, wanted=only(*names), measures_data=True) as link:
        measurements.by_task().efficiencies["late_updates"][SITES] = WITH_SITES
        yield link


class Training:
    """A training in which each letter of `sites` is the kind of data of one rank."""

    def __init__(self, sites: str, loop: str = "plain", wrap: Any = relaxc.DistributedDataParallel) -> None:
        self._shift = 1.0 if sites[dist.get_rank()] == "a" else -1.0
        self.module = loops.mlp()
        self.model = reach(with_two_replicas(self.module)[0]) if loop == "shards" else wrap(self.module)
        if loop == "hook":
            self.model.register_comm_hook(None, default_hooks.fp16_compress_hook)
        self._called = torch.compile(self.model, backend="aot_eager") if loop == "compiled" else self.model
        self.optimizer = torch.optim.AdamW(self.module.parameters(), lr=0.01)
        self._passes = 3 if loop == "scaled passes" else 1
        self._scaler = torch.amp.GradScaler("cpu", growth_interval=2, enabled=loop == "scaled passes")

    def step(self, step: int) -> None:
        self.optimizer.zero_grad()
        for number in range(self._passes):
            inputs, targets = loops.batch(dist.get_rank(), step * self._passes + number)
            with self.model.no_sync() if number < self._passes - 1 else nullcontext():
                self._scaler.scale(loops.loss(self._called, (inputs, targets + self._shift))).backward()
        self._scaler.step(self.optimizer)
        self._scaler.update()


def choose(rank: int, workers: int, hosts: str, sites: str, loop: str, differ: bool) -> None:
    with link_with(hosts, "four_bits", "late_updates") as link:
        training = Training(sites, loop)
        rungs = rungs_of(training.step, link, STEPS)
        account = link.account()
    assert in_order(rungs) == ["allreduce", "four_bits"] + ["late_updates"] * (not differ), link.lines
    assert rungs.count("allreduce") <= 6, "the measurement has delayed the first gain"
    assert count("compares the workers' gradients", link) == 1
    assert count(DIFFER, link) == differ == account.has_sites == (DIFFER in "".join(describe(account))), link.lines
    assert account.heterogeneity is not None


@pytest.mark.parametrize("sites", ["ab", "aa"])
@pytest.mark.parametrize(
    "loop", ["plain", *(pytest.param(loop, marks=SLOW) for loop in ("scaled passes", "compiled", "shards"))]
)
def test_data_by_site_change_the_choice_and_the_log(pool: Pool, sites: str, loop: str) -> None:
    pool.run(choose, 2, "ab", sites, loop, sites == "ab")


@SLOW
@pytest.mark.parametrize("sites", ["aabb", "abab"])
@pytest.mark.parametrize("loop", ["plain", "shards"])
def test_only_a_difference_between_hosts_or_replicas_counts(pool: Pool, sites: str, loop: str) -> None:
    pool.run(choose, 4, "aabb", sites, loop, sites == "aabb")


def build_slowly(rank: int, workers: int) -> None:
    with link_with("ab", "four_bits", "late_updates") as link:
        training = Training("ab")
        with patch.object(Search, "ready", []):
            rungs_of(training.step, link, STEPS)
        assert count(DIFFER, link) == 1
        assert "four_bits" in rungs_of(training.step, link, 4)
    assert rank or len(link.questions) == 1


@SLOW
def test_a_result_before_the_first_build_does_not_delay_the_first_gain_by_a_question(pool: Pool) -> None:
    pool.run(build_slowly, 2)


def measure_without_plan(rank: int, workers: int, loop: str) -> None:
    with link_with("ab", "late_updates") as link:
        training, plain = Training("ab", loop), Training("ab", loop, nn.parallel.DistributedDataParallel)
        for step in range(STEPS):
            training.step(step)
            if link.rung == "allreduce":
                plain.step(step)
                loops.same(loops.weights(training.module), loops.weights(plain.module))
        account = link.account()
    assert count(DIFFER, link) == 2, "the second line has the evidence for the switch"
    assert account.further_steps.median == pytest.approx(account.plans[-1].steps * (1 / WITH_SITES - 1))


@pytest.mark.parametrize("loop", ["hook", pytest.param("scaled passes", marks=SLOW)])
def test_the_measurement_keeps_the_bits_of_ddp_and_the_account_uses_its_result(pool: Pool, loop: str) -> None:
    pool.run(measure_without_plan, 2, loop)


def train_with_plan(rank: int, workers: int, up_to: str, *names: str) -> tuple[list[torch.Tensor], float | None]:
    with link_with("ab", *names, up_to=up_to) as link:
        rungs_of((training := Training("ab")).step, link, STEPS)
        return loops.weights(training.module), link.account().heterogeneity


@SLOW
def test_only_a_run_that_wants_local_steps_measures_and_it_keeps_the_bits_of_its_plan(pool: Pool) -> None:
    weights, heterogeneity = pool.run(train_with_plan, 2, "fastest", "four_bits", "late_updates")[0]
    assert heterogeneity is not None
    for arguments in (("fastest", "four_bits"), ("late_embeddings", "four_bits", "late_updates")):
        other_weights, heterogeneity = pool.run(train_with_plan, 2, *arguments)[0]
        assert heterogeneity is None
        loops.same(weights, other_weights)


def train_or_resume(rank: int, workers: int, folder: Path, steps: int) -> float | None:
    with link_with("ab", "late_updates") as link:
        training = Training("ab")
        loops.load(folder / f"{rank}.pt", training.model, training.optimizer)
        assert rungs_of(training.step, link, steps)[-1] == "late_updates"
        loops.save(folder / f"{rank}.pt", training.model, training.optimizer)
        return link.account().heterogeneity


@SLOW
def test_a_checkpoint_keeps_the_result(pool: Pool, tmp_path: Path) -> None:
    first, *resumed = (pool.run(train_or_resume, 2, tmp_path, steps)[0] for steps in (STEPS, 2, 2))
    assert first is not None and resumed == [first, first]
