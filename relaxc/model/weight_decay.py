"""Computes `optimizer.effective_weight_decay`: the fraction of a weight that a step removes, divided by `lr`."""

from collections.abc import Mapping
from typing import Any

import torch

from relaxc.model.optimizer_traits import Trait, traits_of

EFFECTIVE_WEIGHT_DECAY = "effective_weight_decay"


def effective_weight_decay(optimizer: torch.optim.Optimizer, group: Mapping[str, Any]) -> float | None:
    """Return the fraction of a weight that a step removes, divided by `lr`, or None if it is unknown.

    It is unknown if the optimizer normalizes the decay with the gradient, as Adam does, or has a step size of its own,
    as Prodigy does. The key "effective_weight_decay" of the parameter group overrides the result.
    """
    if EFFECTIVE_WEIGHT_DECAY in group:
        return float(group[EFFECTIVE_WEIGHT_DECAY])
    decay = float(group.get("weight_decay") or 0)
    if isinstance(optimizer, torch.optim.SGD) and 0 < group["momentum"] < 1:
        # SGD adds the decay to the gradient, so the momentum applies it again in later steps.
        return float(decay * (1 - group["dampening"]) / (1 - group["momentum"]))
    return decay if not decay or _is_decoupled(optimizer, group) else None


def _is_decoupled(optimizer: torch.optim.Optimizer, group: Mapping[str, Any]) -> bool:
    kind: type = type(optimizer)  # Only the exact class counts, since a subclass may scale the step of its base class.
    if kind.__module__.startswith("torch.optim") and group.get("decoupled_weight_decay"):
        return True
    return kind in (torch.optim.SGD, torch.optim.Adafactor) or Trait.DECOUPLED in traits_of(kind)


def unknown_decay_warning(optimizer: torch.optim.Optimizer) -> str:
    return (
        f"relaxc doesn't know how {type(optimizer).__name__} applies its weight decay, so if the spec scales up its "
        "steps, the weights decay faster than with DDP. If a step removes the fraction lr * x of each weight, "
        f'set "{EFFECTIVE_WEIGHT_DECAY}" to x in the parameter groups. Otherwise lower the weight decay'
    )
