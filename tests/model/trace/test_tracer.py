"""The orders that the FX graph of a model gives, and what an extra pass restores."""

import random
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper
from torch.utils.checkpoint import checkpoint
from torchscript import needs_torchscript

from relaxc.model.trace.export import trace_exported
from relaxc.model.trace.graph import Sample
from relaxc.model.trace.tracer import trace_model
from relaxc.plan.manifest import ModelTrace

X = torch.ones(2, 4)


class Layers(nn.Module):
    """The layers are registered in the order c, b, a."""

    def __init__(self, forward: Callable[..., Any] = lambda m, x: m.c(m.b(m.a(x)))) -> None:
        super().__init__()
        self.c, self.b, self.a = (nn.Linear(4, 4, bias=False) for _ in range(3))
        self.norm, self._forward = nn.BatchNorm1d(4, affine=False), forward

    def forward(self, x: torch.Tensor) -> Any:
        return self._forward(self, x)


def traced(model: nn.Module, x: torch.Tensor = X) -> ModelTrace:
    return trace_model(model, lambda: Sample((x,)))


def orders(trace: ModelTrace) -> tuple[str, str]:
    """The layers in the order of their reads, and the layers with a gradient in the order of their gradients."""
    assert not trace.failure
    with_gradient = [name for name, use in trace.weights.items() if use.ready is not None]
    reads, gradients = sorted(trace.weights, key=trace.needed), sorted(with_gradient, key=trace.ready)
    return "".join(name[0] for name in reads), "".join(name[0] for name in gradients)


def teacher_first(m: Layers, x: torch.Tensor) -> torch.Tensor:
    with torch.no_grad():
        target = m.c(x)
    return m.c(m.b(m.a(x))) - target


FORWARDS = {
    "a layer that is used twice": (lambda m, x: m.a(m.b(m.a(x))), "ab", "ba"),
    "a detached layer": (lambda m, x: m.c(m.a(x) + m.b(x).detach()), "ac", "ca"),
    "a read without a gradient": (teacher_first, "abc", "cba"),
    "a shape is no read": (lambda m, x: m.c(m.a(x.type_as(m.c.weight) + m.c.weight.new_ones(4))), "ac", "ca"),
    "autocast": (torch.autocast("cpu")(lambda m, x: m.c(m.b(m.a(x)))), "abc", "cba"),
    "a checkpoint": (lambda m, x: m.c(checkpoint(m.b, m.a(x), use_reentrant=False)), "abc", "cba"),
    "a reentrant checkpoint": (lambda m, x: m.c(checkpoint(m.b, m.a(x), use_reentrant=True)), "ac", "ca"),
    "an output of any class": (lambda m, x: {"y": (m.b(m.a(x)), "text"), "cache": object()}, "ab", "ba"),
}


@pytest.mark.parametrize("name", FORWARDS)
def test_the_orders_of_reads_and_gradients(name: str) -> None:
    forward, *wanted = FORWARDS[name]
    assert list(orders(traced(Layers(forward)))) == wanted


@pytest.mark.slow
@pytest.mark.parametrize("name", [name for name in FORWARDS if "reentrant" not in name])
def test_an_export_gives_the_same_orders(name: str) -> None:
    forward, *wanted = FORWARDS[name]
    assert list(orders(trace_exported(Layers(forward), Sample((X,))))) == wanted


def test_a_tied_weight_is_read_first_and_ready_last() -> None:
    model = Layers()
    model.a.weight = model.c.weight
    trace = traced(model)
    assert orders(trace) == ("cb", "bc")


def test_the_fractions_follow_the_arithmetic() -> None:
    """The layers have 1, 4 and 4 parts of the multiplications."""
    with torch.device("meta"):
        model = nn.Sequential(nn.Linear(1024, 1024), nn.Linear(1024, 4096), nn.Linear(4096, 1024))
        uses = [traced(model, torch.ones(512, 1024)).weights[f"{n}.weight"] for n in (1, 2)]
    assert [use.needed for use in uses] == pytest.approx([1 / 9, 5 / 9], abs=0.01)
    assert [use.ready for use in uses] == pytest.approx([8 / 9, 4 / 9], abs=0.01)


def test_wrappers_of_modules_keep_the_names() -> None:
    model = Layers()
    model.a = checkpoint_wrapper(model.a)
    model.b = torch.compile(nn.Sequential(model.b), backend="eager")
    assert list(traced(model).weights) == ["a.weight", "b.0.weight", "c.weight"]


def test_a_weight_that_a_hook_of_torch_computes_is_read() -> None:
    model = Layers()
    nn.utils.spectral_norm(model.b)
    assert orders(traced(model)) == ("abc", "cba")


def test_an_extra_pass_keeps_the_batch_the_model_and_the_random_numbers() -> None:
    def forward(m: Layers, x: torch.Tensor) -> torch.Tensor:
        m.calls += 1
        m.kept = m.norm(m.a(x.div_(255))) * random.random() * np.random.rand() * torch.rand(())  # noqa: NPY002
        return m.kept

    def state() -> list[Any]:
        generators = [torch.get_rng_state().tolist(), random.getstate(), str(np.random.get_state())]  # noqa: NPY002
        return [*generators, {name: tensor.tolist() for name, tensor in model.state_dict().items()}, set(vars(model))]

    model, x = Layers(forward), X.clone()
    model.calls = 0
    before = state()
    assert orders(traced(model, x)) == ("a", "a")
    assert state() == before and model.calls == 0 and torch.equal(x, X)


@needs_torchscript
@pytest.mark.filterwarnings("ignore:.*torch.jit.script")
def test_a_module_of_torchscript_is_traced() -> None:
    model = torch.jit.script(nn.Sequential(nn.Linear(4, 4, bias=False), nn.BatchNorm1d(4, affine=False)))
    assert orders(traced(model)) == ("0", "0") and model.state_dict()["1.num_batches_tracked"] == 0


@pytest.mark.parametrize(
    ("forward", "reason"), [(lambda m, x: m.a(x[:, :3]), "test_tracer.py:"), (lambda m, x: x, "returns no tensor")]
)
def test_a_failure_has_a_reason_and_prints_nothing(
    forward: Any, reason: str, capfd: pytest.CaptureFixture[str]
) -> None:
    trace = traced(Layers(forward))
    assert reason in trace.failure and not trace.weights
    assert tuple(capfd.readouterr()) == ("", "")
