"""Checks the arguments of `plan.attach` before this worker waits for others. All workers find the same mistake."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

from relaxc import units
from relaxc.errors import ExchangeError
from relaxc.manifest import ModelTrace
from relaxc.runtime.membership.membership import Membership


@dataclass(frozen=True)
class AttachOptions:
    """The arguments of `plan.attach` that say how the workers train together."""

    group: dist.ProcessGroup | None
    """The user's process group, whose members exchange gradients and weights. None stands for all processes."""
    timeout: timedelta | float | None
    """The user's limit for waits, in seconds."""
    check_every: int
    membership: Membership | None
    """None if the run ends when a worker fails."""
    gradient_as_bucket_view: bool
    transport: str
    """One of "auto", "nccl" or "gloo"."""
    offload: bool
    """Whether the user has asked for offload. `CheckedModel.offloads` says whether this worker offloads."""
    worker_per: str = "auto"
    """One of "auto", "host" or "process"."""
    bandwidth: float | None = None
    """The bits per second of the link, if the user or the plan gives them."""
    trace: ModelTrace | None = None
    overlaps_forward: bool = False

    def __post_init__(self) -> None:
        if self.worker_per not in ("auto", "host", "process"):
            raise ExchangeError("RX0607", f"worker_per = {self.worker_per!r}", 'give "auto", "host" or "process"')


def check_arguments(model: Any, optimizer: Any, scaler: Any, check_every: Any) -> tuple[torch.optim.Optimizer, ...]:
    """Return the optimizers. Raises ExchangeError (RX0607) for an argument of the wrong type."""
    single = isinstance(optimizer, torch.optim.Optimizer)
    optimizers: tuple[Any, ...] = (
        (optimizer,) if single else tuple(optimizer if isinstance(optimizer, Iterable) else ())
    )
    if not isinstance(model, nn.Module):
        raise ExchangeError("RX0607", f"the model is a {type(model).__name__}", "call attach(model, optimizer)")
    if not optimizers or not all(isinstance(o, torch.optim.Optimizer) for o in optimizers):
        raise ExchangeError("RX0607", "the optimizer is not a torch.optim.Optimizer", "pass one, or a list of them")
    optimizers = tuple(map(_unwrapped, optimizers))
    if scaler is not None and not all(hasattr(scaler, name) for name in ("get_scale", "is_enabled", "step", "update")):
        raise ExchangeError("RX0607", "the scaler is not a GradScaler", "pass the GradScaler in use, or leave it out")
    if not isinstance(check_every, int) or check_every < 0:
        raise ExchangeError("RX0607", f"check_every = {check_every!r}", "give a number of iterations, or 0 for never")
    return optimizers


def bits_per_second(bandwidth: str | float) -> float:
    """Read the argument `bandwidth`. Raises ExchangeError (RX0607) if no link has such a rate."""
    bits = units.rate(*units.measure(bandwidth) or (0.0, "")) if isinstance(bandwidth, str) else bandwidth
    if not isinstance(bits, int | float) or units.wrong_rate(bits):
        raise ExchangeError("RX0607", f"bandwidth = {bandwidth!r}", f"give {units.RATE_WANTED}, or bits per second")
    return float(bits)


def _unwrapped(optimizer: torch.optim.Optimizer) -> torch.optim.Optimizer:
    """The optimizer whose step runs torch's hooks. The wrapper of Hugging Face accelerate has it as `optimizer`."""
    if hasattr(optimizer, "_optimizer_step_pre_hooks"):
        return optimizer
    inner = getattr(optimizer, "optimizer", None)
    if not isinstance(inner, torch.optim.Optimizer):
        raise ExchangeError(
            "RX0607", f"{type(optimizer).__name__} wraps an optimizer and has no hooks for its steps",
            "pass the optimizer that it wraps",
        )  # fmt: skip
    return _unwrapped(inner)
