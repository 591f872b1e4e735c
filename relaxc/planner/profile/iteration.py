"""Times one iteration without an exchange: forward, loss, backward and step, and when each gradient is ready."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import torch
from torch import nn

from relaxc.errors import ModelError
from relaxc.planner.profile.clock import Clock
from relaxc.planner.profile.sample import Sample
from relaxc.planner.profile.weight_reads import Live


@dataclass(frozen=True, slots=True)
class IterationTimes:
    """The times of one iteration, in seconds."""

    model: float
    """The model's forward without the loss."""
    forward: float
    """Forward with the loss."""
    backward: float
    step: float
    ready: Mapping[str, float]
    """When each gradient was ready, after backward began."""
    late_gradients: bool
    """Whether all gradients come out of one compiled function, so none is ready before the end of backward."""


def run_iteration(
    model: nn.Module, sample: Sample, loss: Callable[[Any], torch.Tensor], live: Live, clock: Clock
) -> IterationTimes:
    """Run and time one iteration. Errors of the model or the loss pass through. Gradients stay in `.grad`."""
    for parameter in live.values():
        parameter.grad = None
    ready: dict[str, Any] = {}
    with clock.running(), _gradient_hooks(live, clock, ready):
        start = clock.mark()
        output = model(*sample.args, **sample.kwargs)
        model_done = clock.mark()
        loss_value = loss(output)
        late_gradients = is_one_compiled_backward(loss_value, live)
        forward_done = clock.mark()
        loss_value.backward()  # type: ignore[no-untyped-call]
        backward_done = clock.mark()
        _sgd_step(live)
        step_done = clock.mark()
    return IterationTimes(
        model=clock.between(start, model_done), forward=clock.between(start, forward_done),
        backward=clock.between(forward_done, backward_done), step=clock.between(backward_done, step_done),
        ready={name: clock.between(forward_done, mark) for name, mark in ready.items()}, late_gradients=late_gradients,
    )  # fmt: skip


@contextmanager
def _gradient_hooks(live: Live, clock: Clock, ready: dict[str, Any]) -> Iterator[None]:
    """Mark when each gradient is accumulated.

    A reentrant checkpoint may accumulate a gradient several times. The last time counts.
    """

    def hook(name: str) -> Callable[[torch.Tensor], None]:
        return lambda _: ready.__setitem__(name, clock.mark())

    handles: list[Any] = [
        tensor.register_post_accumulate_grad_hook(hook(name))  # type: ignore[no-untyped-call]
        for name, tensor in live.items()
    ]
    try:
        yield
    finally:
        for handle in handles:
            handle.remove()


@torch.no_grad()
def _sgd_step(live: Live) -> None:
    """Compute an SGD step into spare memory, without changing the weights. Every optimizer takes at least this long."""
    spare: dict[tuple[torch.device, torch.dtype], torch.Tensor] = {}
    for tensor in sorted(live.values(), key=lambda t: -t.numel()):
        if tensor.grad is None or tensor.grad.layout != torch.strided:
            continue
        kind = tensor.device, tensor.dtype
        if kind not in spare:
            spare[kind] = torch.empty(tensor.numel(), device=tensor.device, dtype=tensor.dtype)
        torch.add(tensor, tensor.grad, alpha=-1e-3, out=spare[kind][: tensor.numel()].view(tensor.shape))


def is_one_compiled_backward(loss: torch.Tensor, live: Live) -> bool:
    """Whether one compiled function computes the gradients of all parameters that the loss depends on."""
    parameters = {id(tensor) for tensor in live.values()}
    producers: set[torch.autograd.graph.Node] = set()
    stack = [] if loss.grad_fn is None else [loss.grad_fn]
    visited = {None, *stack}
    while stack:
        node = stack.pop()
        for following, _ in node.next_functions:
            if id(getattr(following, "variable", None)) in parameters:
                producers.add(node)
            elif following is not None and following not in visited:
                visited.add(following)
                stack.append(following)
    return len(producers) == 1 and "CompiledFunction" in next(iter(producers)).name()


def default_loss(output: Any) -> torch.Tensor:
    """The output's own `loss`, or else the sum of the means of all outputs that require a gradient.

    Raises ModelError (RX0424) where no output requires one.
    """
    own = output.get("loss") if isinstance(output, Mapping) else getattr(output, "loss", None)
    if isinstance(own, torch.Tensor) and own.requires_grad:
        return own.sum()
    means = [tensor.mean() for tensor in _tensors(output) if tensor.requires_grad and tensor.is_floating_point()]
    if not means:
        raise ModelError(
            "RX0424", "no output of the model requires a gradient",
            "return the tensors that the loss is computed from, or pass a loss",
        )  # fmt: skip
    return torch.stack([mean.float() for mean in means]).sum()


def _tensors(value: Any) -> Iterator[torch.Tensor]:
    if isinstance(value, torch.Tensor):
        yield value
    elif isinstance(value, Mapping):
        for part in value.values():
            yield from _tensors(part)
    elif isinstance(value, tuple | list):
        for part in value:
            yield from _tensors(part)
    elif dataclasses.is_dataclass(value) and not isinstance(value, type):
        for field in dataclasses.fields(value):
            yield from _tensors(getattr(value, field.name))
