"""Each step that a GradScaler skips is reported once, and only to the plan of its optimizer."""

from __future__ import annotations

import copy
import pickle

import pytest
import torch

from relaxc.runtime.scaler_hooks import ScalerHooks


class Loop:
    def __init__(self, scaler: torch.amp.GradScaler) -> None:
        self.scaler, self.weight = scaler, torch.nn.Parameter(torch.ones(()))
        self.optimizer = torch.optim.SGD([self.weight], 0.1)
        self.skipped: list[int] = []
        self.handles = ScalerHooks(scaler, [self.optimizer], self.skipped.append).handles

    def train(self, gradient: float, calls_step: bool = True) -> None:
        self.optimizer.zero_grad()
        self.scaler.scale(self.weight * gradient).backward()
        self.scaler.unscale_(self.optimizer)
        if calls_step:
            self.scaler.step(self.optimizer)
        self.scaler.update()

    def detach(self) -> None:
        for handle in self.handles:
            handle.remove()


@pytest.mark.parametrize("calls_step", [True, False])
def test_an_overflow_is_reported_once(calls_step: bool) -> None:
    loop = Loop(torch.amp.GradScaler("cpu"))
    loop.train(1.0)
    loop.train(torch.inf, calls_step)
    loop.train(1.0)
    assert loop.skipped == [0]


def test_two_plans_share_a_scaler() -> None:
    scaler = torch.amp.GradScaler("cpu")
    original = scaler.step
    first, second = Loop(scaler), Loop(scaler)
    second.train(torch.inf)
    first.detach()
    first.train(torch.inf)
    second.train(torch.inf)
    second.detach()
    assert (first.skipped, second.skipped, scaler.step) == ([], [0, 0], original)


def test_a_copy_of_the_scaler_has_its_own_methods() -> None:
    scaler = Loop(torch.amp.GradScaler("cpu")).scaler
    for other in (copy.deepcopy(scaler), pickle.loads(pickle.dumps(scaler))):
        assert other.step.__self__ is other
