"""The profile of a model: when its gradients are ready and when its weights are read. Predictions use these times."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import accumulate

from relaxc.plan.manifest import ModelTrace, WeightUse
from relaxc.plan.parameters import Parameter, largest_part

BACKWARD_FRACTION = 2 / 3
"""The backward pass's fraction of the computation, since it has about twice the operations of the forward pass."""
DIGITS = 9
"""The fractions in a trace are rounded to these digits. Otherwise, floating-point errors would give different traces
for two profiles that differ only in speed."""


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
    roles: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class Profile:
    """One iteration of a model without an exchange. All times are in seconds."""

    forward: float
    backward: float
    step: float
    parameters: tuple[ParameterTimes, ...]
    device: str = "cpu"
    shards: int = 1
    """The ranks over which `fully_shard` divides each replica. `parameters` have their whole shapes."""
    trace_failure: str = ""
    """Why the times of the parameters follow the order of registration, and not the model's FX graph."""
    buffer_bytes: float = 0.0
    """The size of the buffers that DDP broadcasts before the forward pass."""

    @property
    def iteration(self) -> float:
        return self.forward + self.backward + self.step


def trace_of(profile: Profile) -> ModelTrace:
    """Return the trace by which a prediction orders the buckets."""
    forward, backward = profile.forward or 1.0, profile.backward or 1.0
    weights = {}
    for p in profile.parameters:
        if p.needed is not None:
            ready = None if p.ready is None else round(p.ready / backward, DIGITS)
            weights[p.name] = WeightUse(ready, round(p.needed / forward, DIGITS))
    roles = {p.name: p.roles for p in profile.parameters if p.name in weights}
    return ModelTrace(weights, roles=roles)


def parameters_of(profile: Profile) -> tuple[Parameter, ...]:
    """The parameters of the profiled model, in registration order, as one rank has them."""
    return tuple(
        replace(largest_part(n, p.name, tuple(p.shape), p.dtype, profile.shards), roles=p.roles)
        for n, p in enumerate(profile.parameters)
    )


def with_shards(profile: Profile, shards: int) -> Profile:
    """The profile with another number of shards. The messages within a replica are not part of it."""
    return replace(profile, shards=shards, step=profile.step * profile.shards / shards)


def with_batch(profile: Profile, fraction: float) -> Profile:
    """The profile with a fraction of the batch. The passes shrink in proportion, and the optimizer's step stays."""
    parameters = tuple(
        replace(p, ready=p.ready and fraction * p.ready, needed=p.needed and fraction * p.needed)
        for p in profile.parameters
    )
    forward, backward = fraction * profile.forward, fraction * profile.backward
    return replace(profile, forward=forward, backward=backward, parameters=parameters)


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
        trace: When each weight is used. Without it, `_in_order_of_registration` estimates this.
        backward: The seconds of the backward pass that an exchange can overlap with. With gradient accumulation this is
            only the last pass.
    """
    backward = BACKWARD_FRACTION * seconds if backward is None else min(backward, seconds)
    uses = (trace.weights if trace else None) or _in_order_of_registration(parameters)
    times = tuple(_times_of(p, uses.get(p.name), seconds - backward, backward) for p in parameters)
    shards = round(sum(p.full_elements for p in parameters) / max(sum(p.elements for p in parameters), 1))
    failure = trace.failure if trace else ""
    return Profile(seconds - backward, backward, 0.0, times, device, max(shards, 1), failure)


def _in_order_of_registration(parameters: Sequence[Parameter]) -> dict[str, WeightUse]:
    """Assume that the weights are read one after the other, and that each element takes the same time.

    An embedding lookup takes no time. An output layer of the same size is assumed to end the forward pass.
    """
    costs = [0 if "embedding" in p.roles else p.elements for p in parameters]
    *before, _ = accumulate(costs, initial=0)
    total = max(sum(p.elements for p in parameters), 1)
    fractions = (start / total for start in before)
    return {p.name: WeightUse(1 - fraction, fraction) for p, fraction in zip(parameters, fractions, strict=True)}


def _times_of(parameter: Parameter, use: WeightUse | None, forward: float, backward: float) -> ParameterTimes:
    """Turn the fractions in a trace into seconds. `use` is None for a weight that the model doesn't read."""
    unread = ParameterTimes(parameter.name, parameter.full_shape, parameter.dtype, None, None, roles=parameter.roles)
    if use is None:
        return unread
    ready = None if use.ready is None else use.ready * backward
    return replace(unread, ready=ready, needed=use.needed * forward)
