"""A forward pass may ask for the values of tensors. An invented answer gives no layer a wrong role in silence."""

from __future__ import annotations

import json
import math
import multiprocessing
import os
import shutil
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable
from importlib import import_module
from os import remove
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from cases import some_of
from ordinary_models import HeadFirst, X, by_masks, looking, with_experts
from torch import nn, save

from relaxc.model.trace import tracer
from relaxc.model.trace.module_roles import roles_of
from relaxc.model.trace.sample import trace_in_training_mode

HEAD = ["head.weight"]


def outputs_and_guesses(model: nn.Module) -> tuple[list[str], list[str]]:
    """Return the weights with the role `output`, and the weights for which this role is a guess."""
    trace = trace_in_training_mode(model, X)
    assert not trace.failure
    outputs = [name for name, roles in roles_of(model, trace).items() if "output" in roles]
    return outputs, sorted(name for name, roles in trace.guessed.items() if "output" in roles)


def asserts(y: torch.Tensor) -> None:
    assert y.isfinite().all() and not y.isnan().any()


def raises(y: torch.Tensor) -> None:
    if y.isnan().any():
        raise ValueError(f"the mean is {y.mean():.3f}, and the sum is {float(y.sum())}")


def exits(y: torch.Tensor) -> None:
    if not math.isfinite(y.sum().item()) or y.max().item() > 1e4:
        sys.exit(1)


def raises_later(y: torch.Tensor) -> None:
    has_nan, has_inf = bool(y.isnan().any()), bool(y.isinf().any())
    if has_nan or has_inf:
        raise ValueError


def converges(y: torch.Tensor) -> None:
    while True:
        y = y / 2
        if not y.abs().max() > 1e-3:
            return


LOOKS: dict[str, Callable[[torch.Tensor], Any]] = {
    "formatted numbers": lambda y: f"{y.mean().item():.3f} {(y > 0).sum().item():5d} {y.sum():.1f}",
    "a perplexity": lambda y: math.exp(y.mean().item()),
    "a library that needs numbers": lambda y: (np.isnan(y.sum().item()), json.dumps(y.argmax().item())),
    "numpy": lambda y: (y.detach().cpu().numpy().mean(), np.asarray(y.detach()).shape),
    "lists": lambda y: (y.tolist()[5][3], y.argmax(1).tolist()[5]),
    "a comparison": lambda y: torch.equal(y, y.round()),
    "asserts": asserts,
    "an error": raises,
    "an exit": exits,
    "an error after two tests": raises_later,
    "a while loop": converges,
}


@pytest.mark.parametrize("name", some_of(list(LOOKS), "formatted numbers", "an error"))
def test_a_look_at_values_changes_no_role(name: str) -> None:
    assert outputs_and_guesses(looking(LOOKS[name])) == (HEAD, [])


def by_indices(is_empty: Callable[[torch.Tensor], Any]) -> Callable[..., torch.Tensor]:
    def route(experts: nn.ModuleList, x: torch.Tensor, choices: torch.Tensor) -> torch.Tensor:
        y = torch.zeros_like(x)
        for index, expert in enumerate(experts):
            (rows,) = torch.where(choices == index)
            if not is_empty(rows):
                y.index_add_(0, rows, expert(x[rows]))
        return y

    return route


def by_counts(experts: nn.ModuleList, x: torch.Tensor, choices: torch.Tensor) -> torch.Tensor:
    counts, order = torch.bincount(choices, minlength=len(experts)).tolist(), choices.argsort()
    parts = [expert(part) for expert, part in zip(experts, x[order].split(counts), strict=True)]
    return torch.cat(parts)[order.argsort()]


def by_hits(hits: Callable[[torch.Tensor], Any]) -> Callable[..., torch.Tensor]:
    def route(experts: nn.ModuleList, x: torch.Tensor, choices: torch.Tensor) -> torch.Tensor:
        y = torch.zeros_like(x)
        for index in hits(choices):
            y[choices == index] = experts[index](x[choices == index])
        return y

    return route


ROUTES = {
    "masks": by_masks,
    "numel": by_indices(lambda rows: rows.numel() == 0),
    "len": by_indices(lambda rows: len(rows) == 0),
    "counts": by_counts,
    "nonzero": by_hits(lambda choices: nn.functional.one_hot(choices, 3).sum(0).nonzero()),
    "unique": by_hits(lambda choices: choices.unique().tolist()),
}


@pytest.mark.parametrize("name", some_of(list(ROUTES), "masks"))
def test_each_expert_is_traced(name: str) -> None:
    model = with_experts(ROUTES[name])
    trace = trace_in_training_mode(model, X)
    order = [name for name in sorted(trace.weights, key=trace.ready) if name.endswith("weight")]
    assert order == [f"{layer}.weight" for layer in ("head", "experts.2", "experts.1", "experts.0", "gate", "body")]
    assert [name for name, roles in trace.roles.items() if "output" in roles] == HEAD and not trace.guessed


def skips_experts_and_head(m: HeadFirst, hidden: torch.Tensor) -> torch.Tensor | None:
    if hidden.sum() == 0:
        return None
    hidden = hidden if hidden.sum() == 1 else m.other(hidden)
    return hidden.sum() * 0 if hidden.isnan().any() else m.head(hidden)


def picks_a_result(m: HeadFirst, hidden: torch.Tensor) -> torch.Tensor:
    first, second = m.head(hidden), m.other(hidden)
    return first if hidden.sum().item() > 1e6 else second


def kernel_for_gpus(*_arguments: Any) -> torch.Tensor:
    raise RuntimeError("no GPU")


def iterates(m: HeadFirst, hidden: torch.Tensor) -> torch.Tensor:
    while hidden.norm() > 1:
        hidden = m.other(hidden)
    return m.head(hidden)


def guards_with_all_weights(m: HeadFirst, hidden: torch.Tensor) -> Any:
    loss = m.head(m.other(hidden)).mean()
    return sum(p.sum() for p in m.parameters()) * 0 if loss.isnan() else loss


BOTH = ["head.weight", "other.weight"]
BRANCHES: dict[str, tuple[Callable[..., Any], list[str], list[str]]] = {
    "an early return of nothing": (lambda m, h: None if h.isnan().any() else m.head(m.other(h)), HEAD, []),
    "an early return of a zero": (lambda m, h: h.sum() * 0 if h.isnan().any() else m.head(m.other(h)), HEAD, ["body"]),
    "a zero from all weights": (guards_with_all_weights, HEAD, []),
    "a skipped layer before an early return": (skips_experts_and_head, HEAD, ["body", "other"]),
    "one of two heads": (lambda m, h: m.head(h) if h.sum() > 0 else m.other(h), BOTH, []),
    "one of two results": (picks_a_result, BOTH, []),
    "a head by its number": (lambda m, h: [m.head, m.other][h.argmax()](h), BOTH, []),
    "a head that no answer picks": (lambda m, h: (m.head if int(h.argmax()) == 7 else m.other)(h), BOTH[1:], BOTH),
    "a while loop": (iterates, HEAD, []),
    "a branch that can't be traced": (
        lambda m, h: kernel_for_gpus(h) if h.sum() > 0 else m.head(m.other(h)),
        HEAD,
        HEAD,
    ),
}


@pytest.mark.parametrize(
    "name", some_of(list(BRANCHES), "an early return of a zero", "a zero from all weights", "one of two heads")
)
def test_a_role_is_right_or_counts_as_a_guess(name: str) -> None:
    forward, outputs, guesses = BRANCHES[name]
    guesses = [f"{each.partition('.')[0]}.weight" for each in guesses]
    assert outputs_and_guesses(HeadFirst(forward, other=nn.Linear(8, 8))) == (outputs, guesses)


@pytest.mark.slow
def test_a_member_of_a_list_may_be_more_than_a_function() -> None:
    heads = nn.ModuleList(nn.Linear(8, 2) for _ in range(2))
    model = HeadFirst(lambda m, h: m.heads[h.argmax()].forward(m.head(h).repeat(1, 2)), heads=heads)
    assert outputs_and_guesses(model) == (["heads.0.weight", "heads.1.weight"], [])


def test_an_output_layer_that_a_value_picks_from_a_list_is_a_guess() -> None:
    """The value may never pick some members as the last layer."""
    heads, names = nn.ModuleList(nn.Linear(4, 2) for _ in range(3)), [f"heads.{n}.weight" for n in range(3)]
    assert outputs_and_guesses(HeadFirst(lambda m, h: m.heads[h.argmax()](m.head(h)), heads=heads)) == (names, names)


def test_an_early_return_before_a_tied_head_is_not_taken_for_the_model() -> None:
    model = HeadFirst(lambda m, h: h.sum() * 0 if (h := m.head(h)).isnan().any() else h @ m.body.weight[:4])
    assert outputs_and_guesses(model) == (["body.weight"], ["body.weight", "head.weight"])


def test_the_output_layer_is_a_guess_if_some_branches_were_not_tried(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tracer, "MOST_ATTEMPTS", 2)
    assert outputs_and_guesses(looking(lambda y: bool(y.any()))) == (HEAD, HEAD)


def test_a_failure_names_its_cause_and_not_an_invented_error() -> None:
    trace = trace_in_training_mode(HeadFirst(lambda m, h: raises(h) or kernel_for_gpus(h)), X)
    assert "RuntimeError: no GPU" in trace.failure


@pytest.mark.slow
def test_a_metric_may_be_the_loss() -> None:
    metric = pytest.importorskip("torchmetrics").MeanSquaredError()
    assert outputs_and_guesses(HeadFirst(lambda m, h: m.error(m.head(h), X[:, :4]), error=metric)) == (HEAD, [])


def changes_files(folder: Path) -> None:
    save({"weight": X}, folder / "best.pt")
    np.save(folder / "array.npy", np.ones(3))
    (folder / "STOP").touch()
    (folder / "new").mkdir()
    with (folder / "log").open("x") as log:
        log.write("NaN")
    shutil.copy(__file__, folder / "best.pt")
    (folder / "best.pt").rename(folder / "old.pt")
    shutil.rmtree(folder)
    os.system(f"touch {folder}/STOP")


def saves_safetensors(folder: Path) -> None:
    import_module("safetensors.torch").save_file({"weight": X}, folder / "best.pt")
    import_module("safetensors.numpy").save_file({"weight": np.ones(3)}, folder / "best.pt")


def with_checkpoint(folder: Path, look: Callable[[torch.Tensor], Any]) -> tuple[list[str], list[str]]:
    """Return `outputs_and_guesses` of a model that calls `look` once, and check that `folder` stays as it is."""
    (folder / "best.pt").write_text("valid")
    found = outputs_and_guesses(HeadFirst(lambda m, h: (look(h), m.head(h))[1]))
    assert {file.name: file.read_bytes() for file in folder.iterdir()} == {"best.pt": b"valid"}
    return found


@pytest.mark.parametrize("effect", some_of([changes_files, saves_safetensors], changes_files))
def test_a_trace_skips_changes_of_files_and_goes_on(effect: Callable[[Path], None], tmp_path: Path) -> None:
    if effect is saves_safetensors:
        pytest.importorskip("safetensors")
    assert with_checkpoint(tmp_path, lambda _: effect(tmp_path)) == (HEAD, [])


def spawns(folder: Path) -> None:
    process = multiprocessing.get_context("spawn").Process(target=os.mkdir, args=(folder / "new",))
    process.start()
    process.join()


EFFECTS: dict[str, Callable[[Path], Any]] = {
    "a checkpoint": lambda folder: torch.save(X, folder / "best.pt"),
    "an imported name": lambda folder: remove(folder / "best.pt"),  # noqa: PTH107
    "a command": lambda folder: subprocess.run(["touch", folder / "STOP"], check=True),
    "a spawned process": spawns,
    "a signal": lambda _: os.kill(os.getpid(), signal.SIGKILL),
    "a connection": lambda folder: socket.socket(socket.AF_UNIX).connect(str(folder / "missing")),
    "a pause": lambda _: (time.sleep(1e6), breakpoint()),  # noqa: T100
}


@pytest.mark.parametrize("name", some_of(list(EFFECTS), "a command", "a pause"))
def test_a_branch_that_training_never_takes_has_no_effect(name: str, tmp_path: Path) -> None:
    assert with_checkpoint(tmp_path, lambda h: EFFECTS[name](tmp_path) if h.sum().item() < -1e9 else 0) == (HEAD, [])


def test_a_lazy_import_may_write_its_cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "with_cache.py").write_text("open(__file__ + '.cache', 'w').close()")
    monkeypatch.syspath_prepend(tmp_path)
    assert outputs_and_guesses(looking(lambda _: import_module("with_cache"))) == (HEAD, [])
    assert (tmp_path / "with_cache.py.cache").exists()
