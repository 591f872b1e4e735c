"""The orders that the FX graph of a model gives, and that a trace changes nothing in the script's process."""

from __future__ import annotations

import os
import random
import signal
import sys
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper
from torch.utils.checkpoint import checkpoint

from relaxc.model.trace.graph import Sample
from relaxc.model.trace.tracer import LIMIT, trace_model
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
    "a detached layer": (lambda m, x: m.c(m.a(x) + m.b(x).detach()), "abc", "ca"),
    "a read without a gradient": (teacher_first, "cab", "cba"),
    "a shape is no read": (lambda m, x: m.c(m.a(x.type_as(m.c.weight) + m.c.weight.new_ones(4))), "ac", "ca"),
    "autocast": (torch.autocast("cpu")(lambda m, x: m.c(m.b(m.a(x)))), "abc", "cba"),
    "a checkpoint": (lambda m, x: m.c(checkpoint(m.b, m.a(x), use_reentrant=False)), "abc", "cba"),
    "a reentrant checkpoint": (lambda m, x: m.c(checkpoint(m.b, m.a(x), use_reentrant=True)), "abc", "cba"),
    "an output of any class": (lambda m, x: {"y": (m.b(m.a(x)), "text"), "cache": object()}, "ab", "ba"),
    "a named device": (lambda m, x: m.a(x.cuda().to("cuda:0").to(0) + torch.ones(4, device="cuda")), "a", "a"),
}


@pytest.mark.parametrize("name", FORWARDS)
def test_the_orders_of_reads_and_gradients(name: str) -> None:
    forward, *wanted = FORWARDS[name]
    assert list(orders(traced(Layers(forward)))) == wanted


def test_a_tied_weight_is_read_first_and_ready_last() -> None:
    model = Layers()
    model.a.weight = model.c.weight
    trace = traced(model)
    assert orders(trace) == ("cb", "bc") and trace.weights["c.weight"].module == "a"


def test_the_fractions_follow_the_arithmetic() -> None:
    """The layers have 1, 4 and 4 parts of the multiplications."""
    with torch.device("meta"):
        model = nn.Sequential(nn.Linear(1024, 1024), nn.Linear(1024, 4096), nn.Linear(4096, 1024))
        uses = [traced(model, torch.ones(512, 1024)).weights[f"{n}.weight"] for n in (1, 2)]
    assert [use.needed for use in uses] == pytest.approx([1 / 9, 5 / 9], abs=0.01)
    assert [use.ready for use in uses] == pytest.approx([8 / 9, 4 / 9], abs=0.01)


def test_wrappers_of_modules_keep_the_names_and_nothing_is_compiled() -> None:
    model = Layers()
    model.a = checkpoint_wrapper(model.a)
    model.b = torch.compile(nn.Sequential(model.b), backend=lambda *_: pytest.fail("compiled"))
    modules = {name: use.module for name, use in traced(model).weights.items()}
    assert modules == {"a.weight": "a", "b.0.weight": "b", "c.weight": "c"}


def test_a_weight_that_a_hook_of_torch_computes_is_read() -> None:
    model = Layers()
    nn.utils.spectral_norm(model.b)
    assert orders(traced(model)) == ("abc", "cba")


def test_a_batch_in_shared_memory_stays_as_it_is() -> None:
    """The processes of a DataLoader deliver such batches. A closure and a forward pass may normalize them in place."""
    x = X.clone().share_memory_()

    def closure() -> Sample:
        x[:, 0].sub_(1)
        return Sample((x,))

    assert orders(trace_model(Layers(lambda m, x: m.a(x.div_(255))), closure)) == ("a", "a")
    assert torch.equal(x, X)


def test_a_trace_changes_nothing(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    losses, log = [], (tmp_path / "log").open("w")

    def forward(m: Layers, x: torch.Tensor) -> torch.Tensor:
        m.kept = m.norm(m.a(x)) * random.random() * np.random.rand() * torch.rand(())  # noqa: NPY002
        losses.append(m.kept.sum())
        for file in (log, sys.stdout, sys.stderr):
            print("a forward pass", file=file, flush=True)
        return m.kept

    def state() -> list[Any]:
        generators = [torch.get_rng_state().tolist(), random.getstate(), np.random.get_state()[1].tolist()]  # noqa: NPY002
        return [*generators, {name: tensor.tolist() for name, tensor in model.state_dict().items()}, set(vars(model))]

    model = Layers(forward)
    model.a.register_forward_hook(lambda *_: (tmp_path / "hook").touch())
    before = state()
    with log:
        assert orders(traced(model)) == ("a", "a")
    assert state() == before and not losses and len(model.a._forward_hooks) == 1
    assert not (tmp_path / "log").read_text() and not (tmp_path / "hook").exists()
    assert tuple(capfd.readouterr()) == ("", "")


def test_a_script_that_ignores_its_children_gets_a_trace() -> None:
    before = signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    try:
        assert orders(traced(Layers())) == ("abc", "cba")
    finally:
        signal.signal(signal.SIGCHLD, before)


@pytest.mark.parametrize(
    ("forward", "limit", "reason"),
    [
        (lambda m, x: m.a(x[:, :3]), "600", "test_tracer.py:"),
        (lambda m, x: os._exit(1), "600", "the process of the trace has failed"),
        (lambda m, x: threading.Event().wait(), "1", "took more than 1 s"),
        (lambda m, x: m.a(x), "0", "tracing is turned off"),
        (lambda m, x: m.a(x), "1.5", f"{LIMIT} is 1.5, which is not a whole number"),
    ],
)
def test_a_failure_has_a_reason_and_prints_nothing(
    forward: Any, limit: str, reason: str, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv(LIMIT, limit)
    trace = traced(Layers(forward))
    assert reason in trace.failure and not trace.weights
    assert tuple(capfd.readouterr()) == ("", "")
