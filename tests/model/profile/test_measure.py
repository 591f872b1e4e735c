"""The seconds of a profile, and that a model is left as it was. The layers advance the clock themselves."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
import torch
from torch import nn

from relaxc.model.profile.measure import profile_model
from relaxc.model.profile.profile import LATE, describe

X = torch.ones(3)
CLOCK = [0.0]


class Takes(nn.Module):
    def __init__(self, forward: float, backward: float) -> None:
        super().__init__()
        self.weight, self.seconds = nn.Parameter(torch.tensor(1.5)), forward
        self.weight.register_hook(lambda _: CLOCK.append(backward))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        CLOCK.append(self.seconds)
        return x * self.weight


class Chain(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.a, self.b, self.c = Takes(1, 8), Takes(2, 16), Takes(4, 32)

    def forward(self, x):
        return self.c(self.b(self.a(x)))


def test_the_clock_gives_the_passes_and_the_graph_their_fractions(monkeypatch: pytest.MonkeyPatch) -> None:
    """The loss belongs to the forward pass. The three layers have the same operation."""
    monkeypatch.setattr("relaxc.model.profile.measure.time", SimpleNamespace(perf_counter=lambda: sum(CLOCK)))
    monkeypatch.setattr("relaxc.model.profile.measure.default_loss", lambda output: CLOCK.append(2) or output.sum())
    profile = profile_model(Chain(), {"x": X}, runs=3)
    assert (profile.forward, profile.backward, profile.step, profile.device) == (9, 56, 0, "cpu")
    assert not profile.estimated and not profile.late_gradients
    assert [p.needed for p in profile.parameters] == pytest.approx([0, 3, 6])
    assert [p.ready for p in profile.parameters] == pytest.approx([56, 56 * 2 / 3, 56 / 3])


def test_a_frozen_parameter_is_not_in_the_profile() -> None:
    model = Chain()
    model.b.weight.requires_grad_(False)
    assert [p.name for p in profile_model(model, X, runs=1).parameters] == ["a.weight", "c.weight"]


@pytest.mark.slow
@pytest.mark.parametrize("in_place", [True, False])
def test_a_compiled_model_has_its_gradients_at_the_end_of_backward(in_place: bool) -> None:
    model = nn.Sequential(nn.Linear(3, 3, bias=False), nn.Linear(3, 3, bias=False))
    compiled = (model.compile(backend="aot_eager") or model) if in_place else torch.compile(model, backend="aot_eager")
    profile = profile_model(compiled, X, runs=1)
    torch.compiler.reset()
    assert profile.late_gradients and LATE in describe(profile) and not profile.trace_failure
    assert [p.name for p in profile.parameters] == ["0.weight", "1.weight"]


class Attributes(Chain):
    """Changes its attributes and buffers in forward."""

    def __init__(self) -> None:
        super().__init__()
        self.kept, self.calls = None, 0
        self.register_buffer("seen", torch.zeros(()))

    def forward(self, x):
        self.calls += 1
        self.kept = self.a(x)
        self.seen += 1
        self.seen = self.seen + torch.rand(())
        return self.c(self.b(nn.functional.dropout(self.kept, 0.5, self.training)))


def test_the_model_is_left_as_it_was() -> None:
    import random

    import numpy as np

    model = Attributes().eval()
    model.b.train()
    model.a.weight.grad = given = torch.tensor(7.0)
    hooks = []
    model.b.register_forward_hook(lambda *_: hooks.append("called"))
    before, modes = {k: v.clone() for k, v in model.state_dict().items()}, [m.training for m in model.modules()]
    drawn = torch.get_rng_state(), random.getstate(), np.random.get_state()[1].tolist()  # noqa: NPY002
    seen = model.seen
    with torch.no_grad():
        profile_model(model, (X,), runs=2)
        assert not torch.is_grad_enabled()
    assert {k: v.tolist() for k, v in model.state_dict().items()} == {k: v.tolist() for k, v in before.items()}
    assert (model.kept, model.calls, model.seen is seen) == (None, 0, True)
    assert [m.training for m in model.modules()] == modes
    assert model.a.weight.grad is given and given.item() == 7 and model.b.weight.grad is None
    assert not any(m._forward_pre_hooks for m in model.modules()) and len(model.b._forward_hooks) == 1
    assert not any(p._post_accumulate_grad_hooks for p in model.parameters())
    assert torch.equal(torch.get_rng_state(), drawn[0]) and random.getstate() == drawn[1]
    assert np.random.get_state()[1].tolist() == drawn[2]  # noqa: NPY002
    assert hooks  # it ran


class Moved(Chain):
    def forward(self, x):
        with torch.no_grad():
            self.a.weight.add_(1)
        return super().forward(x)


def test_weights_that_forward_changes_are_put_back() -> None:
    model = Moved()
    assert profile_model(model, (X,), runs=2).forward > 0
    assert model.a.weight.item() == 1.5


class Modes(Chain):
    def forward(self, x):
        return self.c(self.b(x) if self.training else self.a(x))


def test_the_model_is_profiled_in_training_mode() -> None:
    assert [p.needed is None for p in profile_model(Modes().eval(), X, runs=1).parameters] == [True, False, False]
