"""Makes the profile of a task, so that the planner can predict its iteration as it does for a traced model."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import accumulate

from relaxc.planner.profile.profile import ParameterTimes, Profile
from relaxc.protocol.parameters import Parameter

FORWARD_SHARE = 1 / 3
"""The share of forward in the computation. Backward has about twice its operations."""


def task_profile(parameters: Sequence[Parameter], computation: float) -> Profile:
    """Estimate the times of a task. Each parameter counts as a layer whose time is proportional to its size.

    Args:
        parameters: The parameters, in the order in which forward reads them.
        computation: The seconds of an iteration without an exchange.

    Returns:
        A profile whose iteration takes `computation` seconds.

    Example:
        >>> task_profile([Parameter(0, "w", (10,), "f32")], 0.3).iteration
        0.3
    """
    forward = FORWARD_SHARE * computation
    backward = computation - forward
    *before, total = accumulate((p.elements for p in parameters), initial=0)
    shares = [elements / max(total, 1) for elements in before]
    times = (
        ParameterTimes(p.name, p.shape, p.dtype, ready=(1 - share) * backward, needed=share * forward, module=p.name)
        for p, share in zip(parameters, shares, strict=True)
    )
    return Profile(forward, backward, 0.0, tuple(times), estimated=True)
