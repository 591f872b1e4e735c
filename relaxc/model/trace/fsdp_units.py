"""Corrects the order of a trace for FSDP2, which delivers the gradients of a unit together.

The output layer of a language model usually shares the root unit with the embedding. The graph has its gradient first,
but FSDP2 delivers it last. In the first bucket, it would hold back all other buckets until the end of the pass.
"""

from msgspec.structs import replace
from torch import nn

from relaxc.base.torch_compat.sharded_parameter import fsdp_modules
from relaxc.plan.manifest import ModelTrace
from relaxc.plan.parameters import plain_name


def with_ready_units(trace: ModelTrace | None, model: nn.Module) -> ModelTrace | None:
    """Return a trace in which each gradient is ready with the last gradient of its unit, if the model has units."""
    if trace is None or trace.is_observed or not (units := fsdp_modules(model)):
        return trace
    names = {id(weight): plain_name(name) for name, weight in model.named_parameters()}
    uses = dict(trace.weights)
    for unit in reversed(units):  # Inner units take their parameters first.
        own = [names.pop(id(weight)) for weight in unit.parameters() if id(weight) in names]
        times = {name: ready for name in own if name in uses and (ready := uses[name].ready) is not None}
        uses |= {name: replace(uses[name], ready=max(times.values())) for name in times}
    return replace(trace, weights=uses)
