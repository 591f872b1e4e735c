"""The roles of parameters, from the FX graph and from the classes of the modules."""

from collections.abc import Callable
from typing import Any

import pytest
import torch
from role_models import ARCHITECTURES, TOKENS, Architecture
from torch import nn
from torch.nn import functional
from torch.utils.checkpoint import checkpoint

from relaxc.model.trace.export import trace_exported
from relaxc.model.trace.graph import Sample, as_sample
from relaxc.model.trace.module_roles import roles_of
from relaxc.model.trace.tracer import trace_model
from relaxc.predict.traffic import gpt2_parameters

ROLES = ("embedding", "output", "norm", "bias", "tied", "transposed")
OF_LIBRARY = [name for name, each in ARCHITECTURES.items() if each.class_name]


def expected(architecture: Architecture, model: nn.Module) -> dict[str, tuple[str, ...]]:
    names = {role: architecture.names(role, model) for role in sorted(ROLES)}
    return {name: tuple(role for role in names if name in names[role]) for name, _ in model.named_parameters()}


@pytest.mark.parametrize("name", [*(pytest.param(n, marks=pytest.mark.slow) for n in OF_LIBRARY), "without modules"])
def test_the_graph_alone_gives_the_roles_of(name: str) -> None:
    architecture = ARCHITECTURES[name]
    model = architecture.model()
    model.get_output_embeddings = lambda: None
    trace = trace_model(model, lambda: as_sample(architecture.batch))
    assert not trace.failure
    assert trace.roles == roles_of(model, trace) == expected(architecture, model) and not trace.guessed
    if architecture.class_name:
        assert trace_exported(model, as_sample(architecture.batch)).roles == trace.roles


@pytest.mark.slow
@pytest.mark.parametrize("name", OF_LIBRARY)
def test_without_a_trace_the_classes_give_the_roles_of(name: str) -> None:
    model = ARCHITECTURES[name].model()
    assert roles_of(model) == expected(ARCHITECTURES[name], model)


def test_without_a_trace_a_model_without_modules_has_no_roles() -> None:
    assert set(roles_of(ARCHITECTURES["without modules"].model()).values()) == {()}


@pytest.mark.slow
def test_the_default_model_of_explain_has_the_roles_of_gpt2() -> None:
    roles = roles_of(ARCHITECTURES["gpt2"].model())
    assert {f"transformer.{p.name}": p.roles for p in gpt2_parameters(layers=2)} == roles


class Calls(nn.Module):
    """Has the matrices m and n, the vectors v and w, and the scalar s. `forward` gets the module and the input."""

    def __init__(self, forward: Callable[[Any, torch.Tensor], Any]) -> None:
        super().__init__()
        self.call = forward
        for name, shape in {"m": (16, 16), "n": (16, 16), "v": (16,), "w": (16,), "s": ()}.items():
            self.register_parameter(name, nn.Parameter(torch.ones(shape)))

    def forward(self, x: torch.Tensor) -> Any:
        return self.call(self, x)


def in_autocast(p: Any, x: torch.Tensor) -> torch.Tensor:
    transposed = p.n.T
    with torch.autocast("cpu"):
        hidden = functional.linear(x, p.m, p.v) @ transposed
    return hidden.float().softmax(-1)


def added_in_place(p: Any, x: torch.Tensor) -> torch.Tensor:
    hidden: torch.Tensor = x @ p.m
    hidden += p.v
    return hidden


USES: dict[str, tuple[Callable[[Any, torch.Tensor], Any], dict[str, str]]] = {
    "rows by index": (lambda p, x: p.m[TOKENS] @ p.n, {"m": "embedding", "n": "output"}),
    "a bag": (lambda p, x: functional.embedding_bag(TOKENS, p.m), {"m": "embedding"}),
    "einsum": (lambda p, x: torch.einsum("bi,ij->bj", x @ p.m, p.n), {"n": "output"}),
    "two heads": (lambda p, x: (x @ p.m, x @ p.n), {"m": "output", "n": "output"}),
    "a temperature": (lambda p, x: (x @ p.m) * p.s.exp(), {"m": "output"}),
    "no head": (lambda p, x: functional.rms_norm(x + x @ p.m, (16,), p.v), {"v": "norm"}),
    "a norm by hand": (
        lambda p, x: p.v * (x - x.mean(-1, keepdim=True)) / (x.std(-1, keepdim=True) + 1e-6) + p.w,
        {"v": "norm", "w": "bias norm"},
    ),
    "a root as a power": (lambda p, x: x * x.square().mean().pow(-0.5) * p.v, {"v": "norm"}),
    "a scale without a norm": (lambda p, x: (x * p.v) @ p.m + p.w, {"m": "output", "w": "bias"}),
    "a group norm without a scale": (lambda p, x: functional.group_norm(x, 2, None, p.v), {"v": "bias norm"}),
    "a layer that runs twice": (lambda p, x: (x @ p.m @ p.m) @ p.n, {"n": "output"}),
    "a merged adapter": (lambda p, x: x @ (p.m + p.n @ p.n), {"m": "output", "n": "output"}),
    "autocast": (in_autocast, {"v": "bias", "n": "output"}),
    "a sum in place": (added_in_place, {"m": "output", "v": "bias"}),
}


@pytest.mark.parametrize("use", USES)
def test_the_operations_decide(use: str) -> None:
    forward, roles = USES[use]
    model = Calls(forward)
    trace = trace_model(model, lambda: Sample((torch.ones(2, 16, requires_grad=True),)))
    assert not trace.failure
    found = {name: [role for role in of if role != "transposed"] for name, of in roles_of(model, trace).items()}
    assert {name: " ".join(of) for name, of in found.items() if of} == roles


class Kernel(torch.autograd.Function):
    """An operation whose inside autograd doesn't record."""

    @staticmethod
    def forward(_ctx: Any, x: torch.Tensor, *_others: torch.Tensor) -> torch.Tensor:
        return x.clone()


def normalized(x: torch.Tensor) -> torch.Tensor:
    return x * x.square().mean(-1, keepdim=True).rsqrt()


GUESSES: dict[str, tuple[Callable[[Any, torch.Tensor], Any], str, str, str, str]] = {
    "hidden states": (lambda p, x: (h := x + x @ p.m, h @ p.n), "", "output", "n", "m"),
    "hidden states and a loss": (lambda p, x: {"h": (h := x @ p.m), "loss": (h @ p.n).sum()}, "", "output", "n", ""),
    "a head that feeds itself": (lambda p, x: (y := x @ p.m @ p.n, y @ p.m @ p.n), "", "output", "n", ""),
    "an unused matrix": (lambda p, x: x @ p.m, "", "output", "m", "mn"),
    "a frozen body": (lambda p, x: x @ p.m @ p.n, "mvw", "output", "n", ""),
    "a frozen head": (lambda p, x: x @ p.m @ p.n, "n", "output", "", "m"),
    "a frozen head on the left": (lambda p, x: p.n @ (x @ p.m).T, "n", "output", "", "m"),
    "a frozen norm by hand": (lambda p, x: normalized(x @ p.m @ p.n) * p.v, "v", "output", "", "n"),
    "a product with the batch": (lambda p, x: x @ p.m @ p.n @ x.T, "", "output", "n", "n"),
    "a fused head": (lambda p, x: Kernel.apply(x @ p.m, p.n), "", "output", "n", ""),
    "a frozen fused head": (lambda p, x: Kernel.apply(x @ p.m, p.n), "n", "output", "", "m"),
    "a hidden frozen head": (lambda p, x: checkpoint(p.n.mm, p.m @ x.T, use_reentrant=True), "n", "output", "m", "m"),
    "a penalty on a weight": (lambda p, x: (x @ p.m @ p.n).sum() + p.m.norm(), "", "embedding", "", ""),
    "a penalty on all weights": (lambda p, x: (x @ p.m @ p.n).sum() + (p.m.norm() + p.n.norm()), "", "output", "n", ""),
    "a batch of one": (lambda p, x: (x[None] + p.m[None, :2]) @ p.n, "", "embedding", "m", ""),
    "an opaque model": (lambda p, x: Kernel.apply(x, p.m, p.n), "", "output", "", "mn"),
    "an opaque table": (lambda p, x: Kernel.apply(x, p.m) @ p.n, "", "embedding", "", "m"),
    "a norm of the batch": (lambda p, x: normalized(x) * p.v, "ws", "norm", "", "v"),
}
"""A forward pass, its frozen parameters, a role, the parameters that get it, and those for which it is a guess."""


@pytest.mark.parametrize("case", GUESSES)
def test_a_role_is_right_or_marked_as_a_guess(case: str) -> None:
    forward, frozen, role, *wanted = GUESSES[case]
    model = Calls(forward)
    for name in frozen:
        model.get_parameter(name).requires_grad_(False)
    trace = trace_model(model, lambda: Sample((torch.ones(2, 16),)))
    assert ["".join(n for n in of if role in of[n]) for of in (roles_of(model, trace), trace.guessed)] == wanted


def test_a_tied_head_that_the_pass_does_not_show_is_a_guess() -> None:
    model: Any = nn.Sequential(nn.Embedding(4, 8), nn.LayerNorm(8), nn.Linear(8, 4, bias=False))
    model[2].weight = model[0].weight
    model.forward = lambda tokens: checkpoint(model[2], model[:2](tokens), use_reentrant=True)
    assert trace_model(model, lambda: Sample((torch.arange(2),))).guessed == {"0.weight": ("output",)}


ORIENTATIONS: dict[str, Callable[[Any, torch.Tensor], Any]] = {
    "@": lambda p, x: x @ p.m @ p.n.T,
    "weights on the left": lambda p, x: p.n @ (p.m.t() @ x.T),
    "linear": lambda p, x: functional.linear(functional.linear(x, p.m.transpose(0, -1)), p.n),
    "addmm": lambda p, x: torch.addmm(p.v, torch.addmm(p.v, x, p.m), p.n.permute(1, 0)),
    "copies and scales": lambda p, x: x @ p.m.T.contiguous().mT @ (p.n.T.contiguous() * p.s),
}


@pytest.mark.parametrize("use", ORIENTATIONS)
def test_a_matrix_whose_first_dimension_counts_its_inputs_is_transposed(use: str) -> None:
    model = Calls(ORIENTATIONS[use])
    trace = trace_model(model, lambda: Sample((torch.ones(2, 16),)))
    assert [name for name, roles in roles_of(model, trace).items() if "transposed" in roles] == ["m"]


class Misleading(nn.Module):
    """The head is registered first, and an nn.Embedding is only multiplied. The graph doesn't know the LSTM's biases."""

    def __init__(self) -> None:
        super().__init__()
        self.head, self.embedding = nn.Linear(4, 2, bias=False), nn.Embedding(4, 4)
        self.lstm, self.first = nn.LSTM(4, 4), nn.Linear(4, 4, bias=False)

    def forward(self, x: torch.Tensor) -> Any:
        return self.head(self.lstm(self.first(x) @ self.embedding.weight)[0])


def test_the_graph_comes_before_the_classes_which_decide_for_unknown_operations() -> None:
    model = Misleading()
    roles = roles_of(model, trace_model(model, lambda: Sample((torch.ones(2, 4),))))
    found = {name: found for name, found in roles.items() if found}
    biases = {"lstm.bias_ih_l0": ("bias",), "lstm.bias_hh_l0": ("bias",)}
    assert found == {"head.weight": ("output",), "embedding.weight": ("transposed",), **biases}
