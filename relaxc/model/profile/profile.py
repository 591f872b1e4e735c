"""The profile of a model: when its gradients are ready and when its weights are read.

Predictions use its times, and a plan that is compiled for a sample orders its buckets by them.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import accumulate

from relaxc.base.units import format_seconds
from relaxc.plan.manifest import ModelTrace, WeightUse
from relaxc.plan.parameters import Parameter, largest_part

BACKWARD_FRACTION = 2 / 3
"""The backward pass's fraction of the computation, since it has about twice the operations of the forward pass."""
DIGITS = 9
"""The fractions in a trace are rounded to these digits, so that the speed of a profile doesn't change its trace."""
LISTED = 5
"""The most parameters that `describe` names in a list."""
LATE = (
    "gradients are ready only at the end of backward, so no exchange overlaps with it: compile the model block by "
    "block, or wrap it in relaxc.DistributedDataParallel"
)


@dataclass(frozen=True, slots=True)
class ParameterTimes:
    """The times of one parameter. Both are None for a parameter that takes no part in the iteration."""

    name: str
    shape: tuple[int, ...]
    dtype: str
    ready: float | None
    """When the gradient is final, in seconds after backward begins."""
    needed: float | None
    """When the weight is first read, in seconds after forward begins."""
    module: str = ""
    """The dotted name of the module that reads the weight first."""
    roles: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class Profile:
    """One iteration of a model without an exchange. All times are in seconds."""

    forward: float
    backward: float
    step: float
    parameters: tuple[ParameterTimes, ...]
    estimated: bool = False
    """Whether times are estimated from operations and bytes instead of measured."""
    device: str = "cpu"
    late_gradients: bool = False
    """Whether gradients are ready only at the end of backward, as under torch.compile of the whole model."""
    shards: int = 1
    """The ranks over which `fully_shard` divides each replica. `parameters` have their whole shapes."""
    trace_failure: str = ""
    """Why the times of the parameters follow the order of registration, and not the model's FX graph."""

    @property
    def iteration(self) -> float:
        return self.forward + self.backward + self.step


def trace_of(profile: Profile) -> ModelTrace:
    """The trace that a plan for this profile carries."""
    forward, backward = profile.forward or 1.0, profile.backward or 1.0
    weights = {}
    for p in profile.parameters:
        if p.needed is not None and not profile.trace_failure:
            ready = None if p.ready is None else round(p.ready / backward, DIGITS)
            weights[p.name] = WeightUse(ready, round(p.needed / forward, DIGITS), p.module)
    roles = {p.name: p.roles for p in profile.parameters if p.name in weights}
    return ModelTrace(weights, failure=profile.trace_failure, roles=roles)


def parameters_of(profile: Profile) -> tuple[Parameter, ...]:
    """The parameters of the profiled model, in registration order, as one rank has them."""
    return tuple(
        replace(largest_part(n, p.name, tuple(p.shape), p.dtype, profile.shards), roles=p.roles)
        for n, p in enumerate(profile.parameters)
    )


def with_shards(profile: Profile, shards: int) -> Profile:
    """The profile with another number of shards. The messages within a replica are not part of it."""
    return replace(profile, shards=shards, step=profile.step * profile.shards / shards)


def estimated_profile(
    parameters: Sequence[Parameter],
    seconds: float,
    device: str = "cpu",
    trace: ModelTrace | None = None,
    backward: float | None = None,
) -> Profile:
    """Make a profile from the shapes of the parameters and the time of a step.

    Args:
        parameters: The trained parameters in the order of registration. They may be the shards of one rank.
        seconds: The time of a step, without an exchange.
        device: The type of the model's device, such as "cuda".
        trace: When each weight is used. Without it, `in_order_of_registration` estimates this.
        backward: The seconds of the backward pass that an exchange can overlap with. With gradient accumulation this is
            only the last pass.
    """
    backward = BACKWARD_FRACTION * seconds if backward is None else min(backward, seconds)
    uses = (trace.weights if trace else None) or in_order_of_registration(parameters)
    times = tuple(times_of(p, uses.get(p.name), seconds - backward, backward) for p in parameters)
    shards = round(sum(p.full_elements for p in parameters) / max(sum(p.elements for p in parameters), 1))
    return Profile(seconds - backward, backward, 0.0, times, estimated=True, device=device, shards=max(shards, 1))


def in_order_of_registration(parameters: Sequence[Parameter]) -> dict[str, WeightUse]:
    """Assume that the weights are read one after the other, and that each element takes the same time.

    An embedding lookup takes no time. An output layer of the same size is assumed to end the forward pass.
    """
    costs = [0 if "embedding" in p.roles else p.elements for p in parameters]
    *before, _ = accumulate(costs, initial=0)
    total = max(sum(p.elements for p in parameters), 1)
    fractions = (start / total for start in before)
    return {p.name: WeightUse(1 - fraction, fraction) for p, fraction in zip(parameters, fractions, strict=True)}


def times_of(parameter: Parameter, use: WeightUse | None, forward: float, backward: float) -> ParameterTimes:
    """Turn the fractions in a trace into seconds. `use` is None for a weight that the model doesn't read."""
    unread = ParameterTimes(parameter.name, parameter.full_shape, parameter.dtype, None, None, roles=parameter.roles)
    if use is None:
        return unread
    ready = None if use.ready is None else use.ready * backward
    return replace(unread, ready=ready, needed=use.needed * forward, module=use.module)


def describe(profile: Profile) -> Iterator[str]:
    """Describe a profile in lines of text: its times, the order of its buckets, and what prevents overlap."""
    source = "estimated from operations and bytes" if profile.estimated else "medians of several runs"
    yield (
        f"profile on {profile.device}: forward {format_seconds(profile.forward)}, backward "
        f"{format_seconds(profile.backward)}, plain SGD step {format_seconds(profile.step)} ({source})"
    )
    yield str(trace_of(profile))
    if profile.late_gradients:
        yield LATE
    if without := [p.name for p in profile.parameters if p.ready is None]:
        more = f" and {len(without) - LISTED} more" if len(without) > LISTED else ""
        yield f"without a gradient: {', '.join(without[:LISTED])}{more}"
