"""The momentum that weight prediction needs. `attach` and `relaxc simulate` give the same warning (RX0433)."""

from collections.abc import Iterable, Mapping
from typing import Any

MIN_MOMENTUM = 0.7
"""Below this momentum, weight prediction is less stable than the plain delay (on a quadratic, with a delay of 1)."""


def momentum_warnings(groups: Iterable[tuple[object, Mapping[str, Any]]]) -> list[str]:
    """Return one warning if a parameter group has too little momentum for weight prediction, or else none.

    `groups` has pairs of an optimizer and one of its parameter groups, for the parameters with a compensated delay.
    """
    for optimizer, group in groups:
        if (momentum := _momentum(group)) < MIN_MOMENTUM:
            found = f"a momentum of {momentum:g}" if momentum else "no momentum"
            message = (
                f"[RX0433] {type(optimizer).__name__} has {found}, but the weight prediction that compensates for the "
                f"delay needs at least {MIN_MOMENTUM}, so training may diverge (add `compensate = none` to "
                "`relax gradients`, or use a momentum of 0.9)"
            )
            return [message]
    return []


def _momentum(group: Mapping[str, Any]) -> float:
    """Return the momentum of a parameter group, or 0. The Adafactor of transformers calls it `beta1`."""
    betas = group.get("betas")
    values = (group.get("momentum"), group.get("beta1"), None if betas is None else betas[0])
    return max((float(value) for value in values if value is not None), default=0.0)
