"""Profiles a model: times its forward and backward passes, and divides these times by its FX graph.

A *sample* is the example input with which the model is profiled, given as tensors, as shapes or as a function.
Afterwards the model is restored to its earlier state.
"""

from __future__ import annotations

import random
import re
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from itertools import pairwise
from statistics import median
from typing import Any

import numpy as np
import torch
from torch import nn

from relaxc.base.torch_compat.objects import all_parameters, is_compiled, registries
from relaxc.base.torch_compat.tensors import tree_map_only
from relaxc.base.user_code import NAMED, describe, import_object
from relaxc.errors import ModelError
from relaxc.model.profile.profile import Profile, in_order_of_registration, times_of
from relaxc.model.trace.graph import BYTES_PER_SECOND, Sample, as_sample, tensors_in
from relaxc.model.trace.module_roles import roles_of
from relaxc.model.trace.tracer import trace_model
from relaxc.plan.parameters import Parameter, plain_name

DTYPES = {
    "f32": torch.float32, "f16": torch.float16, "bf16": torch.bfloat16, "f64": torch.float64,
    "i64": torch.int64, "i32": torch.int32, "i16": torch.int16, "i8": torch.int8, "u8": torch.uint8,
    "bool": torch.bool,
}  # fmt: skip
_NAMES = {dtype: name for name, dtype in DTYPES.items()}


@contextmanager
def preserve_model(model: nn.Module) -> Iterator[None]:
    """Let the caller run the model without a lasting effect. Within the context, each `.grad` starts as None.

    Afterwards parameters, buffers, gradients, training modes, random number generators and the attributes of all
    modules are as before. Changes inside of an attribute's value, such as a list, are not undone.
    """
    devices = {p.device for p in all_parameters(model) if p.is_cuda}
    with ExitStack() as undo, torch.random.fork_rng(devices), torch.enable_grad():
        undo.callback(random.setstate, random.getstate())
        undo.callback(np.random.set_state, np.random.get_state())  # noqa: NPY002 - the model may use this generator
        for module in model.modules():
            if not isinstance(module, torch.jit.ScriptModule):  # scripted modules keep their attributes in C++
                for entries in (vars(module), *registries(module)):
                    undo.callback(_restore_entries, entries, dict(entries))
        for tensor in (*all_parameters(model), *model.buffers()):
            undo.callback(_restore_values, tensor, tensor.detach().clone())
        for parameter in all_parameters(model):
            undo.callback(setattr, parameter, "grad", parameter.grad)
            parameter.grad = None
        yield


def _restore_entries(entries: dict[str, Any], before: dict[str, Any]) -> None:
    entries.clear()
    entries.update(before)


@torch.no_grad()
def _restore_values(tensor: torch.Tensor, before: torch.Tensor) -> None:
    if not tensor.is_meta and not torch.equal(tensor, before):
        tensor.copy_(before)


def name_of(dtype: torch.dtype) -> str:
    return _NAMES.get(dtype, str(dtype).removeprefix("torch."))


_TENSOR = re.compile(r"\s*([a-z]+\d*)\[([\d,\s]*)\]\s*(?:<\s*(\d+))?\s*")
_FORMS = 'give shapes, such as "f32[8,3,32,32]" or "i64[8,128]<1000" (integers below 1000), or package.module:batch'
_MAX_ELEMENTS = 2**34
"""A tensor with more elements is taken for a typing mistake."""


def parse_sample(text: str) -> Sample:
    """Make a sample from text, in one of two forms.

    `f32[8,3,32,32], i64[8]<10` gives a dtype and a shape for each argument. Floating point tensors hold normal random
    numbers; integer tensors hold numbers from 0 to below the bound, which is 2 by default. The numbers are the same
    each time. `package.module:batch` names the arguments, or a function that returns them.

    Raises ModelError: RX0421 where the named object fails, RX0423 where the text has neither form.
    """
    if NAMED.fullmatch(text.strip()):
        return as_sample(_import_sample(text.strip()))
    generator = torch.Generator().manual_seed(0)
    tensors = list(_parse_tensors(text))
    if all(0 in shape for _, shape, _ in tensors):  # an empty batch has no time to measure
        raise _error(f"{text!r} has no elements", "give the shape of one batch")
    return Sample(tuple(_random_tensor(*tensor, generator) for tensor in tensors))


def _import_sample(option: str) -> Any:
    try:
        sample = import_object(option)
        return sample() if callable(sample) else sample
    except (Exception, SystemExit) as error:
        help = "check that it can be imported and, if it is a function, called without arguments"
        raise ModelError("RX0421", f"the sample {option} failed: {describe(error)}", help) from error


def _parse_tensors(text: str) -> Iterator[tuple[torch.dtype, tuple[int, ...], int | None]]:
    """Yield the dtype, shape and bound of each tensor."""
    position = 0
    while matched := _TENSOR.match(text, position):
        yield _parse_tensor(*matched.groups())
        if matched.end() == len(text):
            return
        if text[matched.end()] != ",":
            break
        position = matched.end() + 1
    raise _error(f"{text!r} is not a sample", _FORMS)


def _parse_tensor(dtype: str, sides: str, bound: str | None) -> tuple[torch.dtype, tuple[int, ...], int | None]:
    if dtype not in DTYPES:
        raise _error(f"{dtype} is not a dtype of samples", f"use {', '.join(DTYPES)}")
    sizes = [side.strip() for side in sides.split(",")] if sides.strip() else []
    if not all(side.isdecimal() for side in sizes):
        raise _error(f"[{sides}] is not a shape", _FORMS)
    torch_dtype = DTYPES[dtype]
    if bound is not None and (torch_dtype.is_floating_point or torch_dtype == torch.bool or int(bound) < 1):
        raise _error(f"{dtype} can't have the bound <{bound}", "only integers have a bound, from 1 up")
    if bound is not None and int(bound) - 1 > torch.iinfo(torch_dtype).max:
        raise _error(f"the bound <{bound} is too large for {dtype}", "give a smaller bound, or use i64")
    shape = tuple(map(int, sizes))
    if torch.Size(shape).numel() > _MAX_ELEMENTS:
        raise _error(f"[{sides}] is too large", "give the shape of one batch")
    return torch_dtype, shape, None if bound is None else int(bound)


def _random_tensor(
    dtype: torch.dtype, shape: tuple[int, ...], bound: int | None, generator: torch.Generator
) -> torch.Tensor:
    if dtype.is_floating_point:
        return torch.randn(shape, generator=generator).to(dtype)
    return torch.randint(2 if bound is None else bound, shape, generator=generator).to(dtype)


def _error(message: str, help: str) -> ModelError:
    return ModelError("RX0423", message, help)


def profile_model(model: nn.Module, sample: Any, *, runs: int = 7) -> Profile:
    """Trace the model, and time `runs` iterations. The times of a model on the meta device are estimated.

    Args:
        model: The model. Its weights, gradients and buffers stay as they are.
        sample: The input of the model: a tuple of arguments, a mapping of keyword arguments, or one tensor.

    Raises:
        ModelError: RX0402 where no parameter requires a gradient, RX0404 where a parameter has no shape yet, RX0422
            where the model fails on the sample, RX0424 where no output requires a gradient.
    """
    weights, batch = _trained_weights(model), as_sample(sample)
    device = next(iter(weights.values())).device
    if all(p.device == device for p in all_parameters(model)):
        batch = tree_map_only(torch.Tensor, lambda tensor: tensor.to(device), batch)
    with preserve_model(model):
        if not model.training:
            model.train()
        trace = trace_model(model, lambda: batch)
        if device.type != "meta":
            forward, backward, step = _median_seconds(model, batch, device, runs)
        elif trace.failure:
            raise ModelError("RX0422", f"the model is on the meta device, and {trace.failure}", "give it real weights")
        else:  # a step reads the weights and the gradients, and writes the weights
            step = 3 * sum(weight.nbytes for weight in weights.values()) / BYTES_PER_SECOND
            forward, backward = trace.seconds, 2 * trace.seconds
    roles = roles_of(model, trace)
    parameters = [
        Parameter(index, name, tuple(weight.shape), name_of(weight.dtype), roles=roles[name])
        for index, (name, weight) in enumerate(weights.items())
    ]
    uses = trace.weights or in_order_of_registration(parameters)
    times = tuple(times_of(p, uses.get(p.name), forward, backward) for p in parameters)
    return Profile(
        forward,
        backward,
        step,
        times,
        estimated=device.type == "meta",
        device=device.type,
        late_gradients=is_compiled(model),
        trace_failure=trace.failure,
    )


def _trained_weights(model: nn.Module) -> dict[str, nn.Parameter]:
    for name, parameter in model.named_parameters():
        if isinstance(parameter, nn.parameter.UninitializedParameter):
            raise ModelError("RX0404", f"parameter {name} has no shape yet", "run one forward pass before")
    weights = {plain_name(name): tensor for name, tensor in model.named_parameters() if tensor.requires_grad}
    if not weights:
        message = "the model has no parameter that requires a gradient"
        raise ModelError("RX0402", message, "profile it before you freeze it")
    return weights


def _median_seconds(model: nn.Module, sample: Sample, device: torch.device, runs: int) -> list[float]:
    """Return the seconds of the forward pass with the loss, of the backward pass and of the step."""

    def now() -> float:
        if device.type == "cuda":
            torch.cuda.synchronize(device)
        return time.perf_counter()

    def iteration() -> list[float]:
        model.zero_grad()
        start = now()
        value = default_loss(model(*sample.args, **sample.kwargs))
        forward_done = now()
        value.backward()  # type: ignore[no-untyped-call]
        backward_done = now()
        _sgd_step(list(all_parameters(model)))
        return [later - earlier for earlier, later in pairwise((start, forward_done, backward_done, now()))]

    try:
        iteration()  # compiles and allocates
        return [median(seconds) for seconds in zip(*(iteration() for _ in range(runs)), strict=True)]
    except ModelError:
        raise
    except (Exception, SystemExit) as error:
        raise ModelError(
            "RX0422",
            f"the model failed on the sample: {describe(error)}",
            "check that forward and backward run on the sample. It holds the arguments of forward, as a tuple or as a "
            "mapping of keyword arguments, without the target",
        ) from error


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
        help = "return the tensors that the loss is computed from"
        raise ModelError("RX0424", "no output of the model requires a gradient", help)
    return torch.stack([mean.float() for mean in means]).sum()
