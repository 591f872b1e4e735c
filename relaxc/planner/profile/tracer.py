"""Profiles a model: the entry of this folder."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from statistics import median
from typing import Any

import torch
from torch import nn

from relaxc.errors import ModelError
from relaxc.planner.profile.clock import Clock, clock_of
from relaxc.planner.profile.estimate import CostClock, Rates, profile_without_sample
from relaxc.planner.profile.iteration import IterationTimes, default_loss, run_iteration
from relaxc.planner.profile.model_state import preserve_model
from relaxc.planner.profile.profile import ParameterTimes, Profile
from relaxc.planner.profile.recorded_forward import record_forward, without_compile
from relaxc.planner.profile.sample import Sample, as_sample, name_of
from relaxc.planner.profile.weight_reads import (
    Live,
    Reads,
    compiled_modules,
    live_parameters,
    median_reads,
    only_device,
)
from relaxc.user_code import describe


def trace(
    model: nn.Module, sample: Any, *, loss: Callable[[Any], torch.Tensor] | None = None, runs: int = 7,
    clock: Clock | None = None, rates: Rates | None = None,
) -> Profile:  # fmt: skip
    """Measure when each gradient is ready and when each weight is read, as medians of `runs` iterations.

    Args:
        model: is left as it was, with its weights, gradients and buffers.
        sample: the input of the model: a tuple of arguments, a mapping of keyword arguments, or one tensor.
            None gives an estimate from the sizes of the weights.
        loss: computes the loss from the model's output. The default is the output's own `loss`, or else the sum of
            the means of its tensors.
        clock: replaces the clock of the model's device, in tests.
        rates: gives an estimate for a device with these rates instead of a measurement. A model on the meta device
            is always estimated.

    Raises:
        ModelError: RX0402 where no parameter requires a gradient, RX0404 where a parameter has no shape yet, RX0422
            where the model fails on the sample, RX0424 where no output requires a gradient, RX0421 where there is no
            sample and torch.fx can't follow the model.
    """
    live = live_parameters(model)
    _check_parameters(model, live)
    if sample is None:
        return profile_without_sample(model, live, rates or Rates())
    device = only_device(model.parameters())
    if device is not None and device.type == "meta":
        rates = rates or Rates()
    arguments = as_sample(sample) if device is None else as_sample(sample).on(device)
    clock = clock or (CostClock(rates) if rates else clock_of(device or next(iter(live.values())).device))
    subject = _Subject(model, arguments, loss or default_loss, live, clock, estimated=rates is not None)
    with preserve_model(model), without_compile() if subject.estimated else nullcontext():
        if not model.training:
            model.train()
        return _profile(subject, str(device.type if device is not None else "cpu"), 1 if subject.estimated else runs)


def _check_parameters(model: nn.Module, live: Live) -> None:
    lazy = next((n for n, p in model.named_parameters() if isinstance(p, nn.parameter.UninitializedParameter)), "")
    if lazy:
        raise ModelError("RX0404", f"parameter {lazy} has no shape yet", "run one forward pass before")
    if not live:
        raise ModelError(
            "RX0402", "the model has no parameter that requires a gradient", "profile it before you freeze it"
        )


@dataclass(frozen=True)
class _Subject:
    """A model with all that is needed to run it."""

    model: nn.Module
    sample: Sample
    loss: Callable[[Any], torch.Tensor]
    live: Live
    clock: Clock
    estimated: bool

    def iteration(self) -> IterationTimes:
        return run_iteration(self.model, self.sample, self.loss, self.live, self.clock)

    def reads(self) -> Reads:
        return record_forward(self.model, self.sample, self.live, self.clock)


def _profile(subject: _Subject, device: str, runs: int) -> Profile:
    """Alternate timed iterations with recorded forwards, whose hooks would slow an iteration down."""
    with _model_errors():
        subject.iteration()  # compiles and allocates
        subject.reads()
        pairs = [(subject.iteration(), subject.reads()) for _ in range(runs)]
    iterations, forwards = [i for i, _ in pairs], [reads for _, reads in pairs]
    taking_part = dict.fromkeys(
        [n for reads in forwards for n in reads.first] + [n for i in iterations for n in i.ready]
    )
    return _combined(subject, iterations, median_reads(forwards).of_parameters(taking_part), device)


@contextmanager
def _model_errors() -> Iterator[None]:
    """Turn an exception of the model into a ModelError (RX0422) that names the user's line."""
    try:
        yield
    except ModelError:
        raise
    except (Exception, SystemExit) as error:
        raise ModelError(
            "RX0422", f"the model failed on the sample: {describe(error)}",
            "check that forward and backward run on the sample. It holds the arguments of forward, as a tuple or as a "
            "mapping of keyword arguments, without the target",
        ) from error  # fmt: skip


def _combined(subject: _Subject, iterations: Sequence[IterationTimes], reads: Reads, device: str) -> Profile:
    compiled_whole = "" in compiled_modules(subject.model)
    late_gradients = any(i.late_gradients for i in iterations) or (subject.estimated and compiled_whole)
    backward = median(i.backward for i in iterations)
    reads = reads.scaled_to(median(i.model for i in iterations))  # recording made forward slower
    ready = {name: _median_ready(name, iterations) for name in subject.live}
    if late_gradients:
        ready = {name: None if seconds is None else backward for name, seconds in ready.items()}
    return Profile(
        forward=median(i.forward for i in iterations), backward=backward, step=median(i.step for i in iterations),
        parameters=tuple(_times(name, tensor, ready[name], reads) for name, tensor in subject.live.items()),
        estimated=subject.estimated, device=device, late_gradients=late_gradients,
    )  # fmt: skip


def _median_ready(name: str, iterations: Sequence[IterationTimes]) -> float | None:
    times = [iteration.ready[name] for iteration in iterations if name in iteration.ready]
    return median(times) if times else None


def _times(name: str, tensor: torch.Tensor, ready: float | None, reads: Reads) -> ParameterTimes:
    read = reads.first.get(name)
    return ParameterTimes(
        name, tuple(tensor.shape), name_of(tensor.dtype), ready, None if read is None else read.at,
        "" if read is None else read.module,
    )  # fmt: skip
