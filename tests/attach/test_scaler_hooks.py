"""Each step that a GradScaler skips is reported once, and only to the plan of its optimizer."""

import copy
import pickle

import pytest
import torch

from relaxc.attach.loop_hooks import ScalerHooks, has_fused_unscaling
from relaxc.errors import ExchangeError


class Loop:
    def __init__(self, scaler: torch.amp.GradScaler, fused: bool = False) -> None:
        self.scaler, self.weight = scaler, torch.nn.Parameter(torch.ones(()))
        self.optimizer = torch.optim.SGD([self.weight], 0.1, fused=fused)
        self.skipped: list[int] = []
        self.handles = ScalerHooks(
            scaler, [self.optimizer], self.skipped.append, must_see_all_skips=has_fused_unscaling
        ).handles

    def train(self, gradient: float, calls_step: bool = True, new_scale: float | None = None) -> None:
        self.optimizer.zero_grad()
        self.scaler.scale(self.weight * gradient).backward()
        self.scaler.unscale_(self.optimizer)
        if calls_step:
            self.scaler.step(self.optimizer)
        self.scaler.update(new_scale)

    def detach(self) -> None:
        for handle in self.handles:
            handle.remove()


@pytest.mark.parametrize("calls_step", [True, False])
@pytest.mark.parametrize("fused", [False, True])
@pytest.mark.parametrize("new_scale", [None, 65536.0])
def test_an_overflow_is_reported_once(calls_step: bool, fused: bool, new_scale: float | None) -> None:
    loop = Loop(torch.amp.GradScaler("cpu"), fused)
    loop.train(1.0)
    loop.train(torch.inf, calls_step, new_scale)
    loop.train(1.0)
    assert loop.skipped == [0]


def test_the_loop_finds_the_overflow_itself_and_lowers_the_scale() -> None:
    loop = Loop(torch.amp.GradScaler("cpu"))
    loop.scaler.scale(loop.weight * torch.inf).backward()
    loop.scaler.update(loop.scaler.get_scale() / 2)
    assert loop.skipped == [0]


def test_a_fused_optimizer_with_float16_parameters_is_refused_unless_the_scaler_is_disabled() -> None:
    enabled, disabled = (Loop(torch.amp.GradScaler("cpu", enabled=on), fused=True) for on in (True, False))
    for loop in (enabled, disabled):
        loop.weight.data = loop.weight.data.half()
        loop.scaler.scale(loop.weight.float() * 1e-3).backward()
    disabled.scaler.step(disabled.optimizer)
    with pytest.raises(ExchangeError, match="RX0614"):
        enabled.scaler.step(enabled.optimizer)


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


def test_a_detached_scaler_has_its_original_attributes() -> None:
    loop = Loop(torch.amp.GradScaler("cpu"))
    loop.detach()
    assert not {"step", "update"} & set(vars(loop.scaler))


@pytest.mark.parametrize("call", ["step", "unscale_"], ids=["the scaler skips it", "the loop leaves it out"])
def test_a_skipped_step_is_reported_for_its_own_optimizer(call: str) -> None:
    weights = [torch.nn.Parameter(torch.ones(())) for _ in range(2)]
    first, second = (torch.optim.SGD([weight], 0.1) for weight in weights)
    scaler, skipped = torch.amp.GradScaler("cpu"), []
    ScalerHooks(scaler, [first, second], skipped.append, must_see_all_skips=has_fused_unscaling)
    scaler.scale(weights[0] + weights[1] * torch.inf).backward()
    scaler.step(first)
    getattr(scaler, call)(second)
    scaler.update()
    assert skipped == [1]


def test_step_hooks_of_a_fused_optimizer_see_unscaled_gradients() -> None:
    loop, gradients = Loop(torch.amp.GradScaler("cpu"), fused=True), []
    loop.optimizer.register_step_pre_hook(lambda *_: gradients.append(loop.weight.grad.item()))
    loop.scaler.scale(loop.weight * 3).backward()
    loop.scaler.step(loop.optimizer)
    assert gradients == [3.0]
