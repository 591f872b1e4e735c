"""Profiles a model. Timed iterations give the seconds of the passes, and the FX graph gives the shares within them."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from itertools import pairwise
from statistics import median
from typing import Any

import torch
from torch import nn
from torch.utils._pytree import tree_map_only

from relaxc.errors import ModelError
from relaxc.planner.profile.model_state import preserve_model
from relaxc.planner.profile.profile import Profile, in_order_of_registration, times_of
from relaxc.planner.profile.sample import name_of
from relaxc.protocol.parameters import plain_name
from relaxc.trace.batch import Sample, as_sample, tensors_in
from relaxc.trace.graph import BYTES_PER_SECOND
from relaxc.trace.tracer import trace_model
from relaxc.user_code import describe

Loss = Callable[[Any], torch.Tensor]


def profile_model(model: nn.Module, sample: Any, *, loss: Loss | None = None, runs: int = 7) -> Profile:
    """Trace the model, and time `runs` iterations. The times of a model on the meta device are estimated.

    Args:
        model: is left as it was, with its weights, gradients and buffers.
        sample: the input of the model: a tuple of arguments, a mapping of keyword arguments, or one tensor.
        loss: computes the loss from the model's output. The default is the output's own `loss`, or else the sum of
            the means of its tensors.

    Raises:
        ModelError: RX0402 where no parameter requires a gradient, RX0404 where a parameter has no shape yet, RX0422
            where the model fails on the sample, RX0424 where no output requires a gradient.
    """
    weights, batch = _trained_weights(model), as_sample(sample)
    device = next(iter(weights.values())).device
    if all(p.device == device for p in model.parameters()):
        batch = tree_map_only(torch.Tensor, lambda tensor: tensor.to(device), batch)
    with preserve_model(model):
        if not model.training:
            model.train()
        trace = trace_model(model, lambda: batch)
        if device.type != "meta":
            forward, backward, step = _median_seconds(model, batch, loss or default_loss, device, runs)
        elif trace.failure:
            raise ModelError("RX0422", f"the model is on the meta device, and {trace.failure}", "give it real weights")
        else:  # a step reads the weights and the gradients, and writes the weights
            step = 3 * sum(weight.nbytes for weight in weights.values()) / BYTES_PER_SECOND
            forward, backward = trace.seconds, 2 * trace.seconds
    uses = trace.weights or in_order_of_registration({name: weight.numel() for name, weight in weights.items()})
    times = tuple(
        times_of(name, tuple(weight.shape), name_of(weight.dtype), uses.get(name), forward, backward)
        for name, weight in weights.items()
    )
    is_compiled = "_orig_mod" in dict(model.named_children()) or model.__dict__.get("_compiled_call_impl") is not None
    return Profile(
        forward, backward, step, times, estimated=device.type == "meta", device=device.type,
        late_gradients=is_compiled, trace_failure=trace.failure,
    )  # fmt: skip


def _trained_weights(model: nn.Module) -> dict[str, nn.Parameter]:
    lazy = next((n for n, p in model.named_parameters() if isinstance(p, nn.parameter.UninitializedParameter)), "")
    if lazy:
        raise ModelError("RX0404", f"parameter {lazy} has no shape yet", "run one forward pass before")
    weights = {plain_name(name): tensor for name, tensor in model.named_parameters() if tensor.requires_grad}
    if not weights:
        raise ModelError(
            "RX0402", "the model has no parameter that requires a gradient", "profile it before you freeze it"
        )
    return weights


def _median_seconds(model: nn.Module, sample: Sample, loss: Loss, device: torch.device, runs: int) -> list[float]:
    """Return the seconds of the forward pass with the loss, of the backward pass and of the step."""

    def now() -> float:
        if device.type == "cuda":
            torch.cuda.synchronize(device)
        return time.perf_counter()

    def iteration() -> list[float]:
        model.zero_grad()
        start, value, forward_done = now(), loss(model(*sample.args, **sample.kwargs)), now()
        value.backward()  # type: ignore[no-untyped-call]
        backward_done = now()
        _sgd_step(list(model.parameters()))
        return [later - earlier for earlier, later in pairwise((start, forward_done, backward_done, now()))]

    try:
        iteration()  # compiles and allocates
        return [median(seconds) for seconds in zip(*(iteration() for _ in range(runs)), strict=True)]
    except ModelError:
        raise
    except (Exception, SystemExit) as error:
        raise ModelError(
            "RX0422", f"the model failed on the sample: {describe(error)}",
            "check that forward and backward run on the sample. It holds the arguments of forward, as a tuple or as a "
            "mapping of keyword arguments, without the target",
        ) from error  # fmt: skip


@torch.no_grad()
def _sgd_step(weights: Sequence[nn.Parameter]) -> None:
    """Compute an SGD step into the gradients, without changing the weights. No optimizer takes less time."""
    for weight in weights:
        if weight.grad is not None and weight.grad.layout == torch.strided:
            torch.add(weight, weight.grad, alpha=-1e-3, out=weight.grad)


def default_loss(output: Any) -> torch.Tensor:
    """The output's own `loss`, or else the sum of the means of all outputs that require a gradient.

    Raises ModelError (RX0424) where no output requires one.
    """
    own = output.get("loss") if isinstance(output, Mapping) else getattr(output, "loss", None)
    if isinstance(own, torch.Tensor) and own.requires_grad:
        return own.sum()
    means = [tensor.mean() for tensor in tensors_in(output) if tensor.requires_grad and tensor.is_floating_point()]
    if not means:
        raise ModelError(
            "RX0424", "no output of the model requires a gradient",
            "return the tensors that the loss is computed from, or pass a loss",
        )  # fmt: skip
    return torch.stack([mean.float() for mean in means]).sum()
