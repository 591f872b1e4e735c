"""Finds trained weights that a plan's writes to them would ruin. `bodies` has the body of each parameter."""

import math
from collections.abc import Sequence

import torch

from relaxc.base.log import warn_once
from relaxc.errors import ModelError
from relaxc.model.parameters import ModelParameters
from relaxc.plan.manifest import BodyPlan
from relaxc.plan.message_layout import FLOAT_BYTES

LARGEST_WEIGHT = 5000
"""Models learn no element of this size: the embedding of T5-small reaches 792. A CRF's constants are often -10,000."""


def refuse_shared_memory(parameters: ModelParameters, bodies: Sequence[BodyPlan]) -> None:
    """Raises ModelError (RX0408) if the plan writes to a weight that overlaps another trained one."""
    by_address = sorted((each.data_ptr(), each.nbytes, index) for index, each in enumerate(parameters.local))
    end, last = 0, 0  # the furthest end so far, and its parameter
    for start, size, index in by_address:
        if size and start < end and (_writes_weights(bodies[last]) or _writes_weights(bodies[index])):
            first, second = (parameters.parameters[i].name for i in sorted((last, index)))
            raise ModelError(
                "RX0408",
                f"the trained parameters {first} and {second} share memory, so the spec would update it twice",
                "let both modules use the same nn.Parameter, or take a spec that only compresses gradients",
            )
        end, last = max((end, last), (start + size, index))


def _writes_weights(body: BodyPlan) -> bool:
    return body.program is not None and body.program.writes_weights


@torch.no_grad()
def check_large_weights(parameters: ModelParameters, bodies: Sequence[BodyPlan]) -> None:
    """Warn if a huge weight sets the quantization step of its neighbours. Raises ModelError (RX0430) if it's Inf."""
    weights = zip(parameters.parameters, parameters.local, bodies, strict=True)
    quantized = ((p.name, weight) for p, weight, body in weights if weight.numel() and _quantizes_updates(body))
    peak, name = max(((float(weight.norm(math.inf)), name) for name, weight in quantized), default=(0, ""))
    problem = f"parameter {name} has elements as large as {peak:g}, so the spec's quantization may ruin the others"
    remedy = "keep such constants in a buffer that forward() adds, or take a spec that only compresses gradients"
    if peak == math.inf:
        raise ModelError("RX0430", problem, remedy)
    if peak > LARGEST_WEIGHT:
        warn_once(f"{problem}: {remedy}")


def _quantizes_updates(body: BodyPlan) -> bool:
    """Whether the body quantizes updates or weights. Equal replicas without a copy of the weights send gradients."""
    sends_them = _writes_weights(body) and (bool(body.weight_states) or body.replication != "replicated")
    kinds = {field.wire.kind for each in body.exchanges if each.codec for field in each.codec.layout.fields}
    return sends_them and not kinds <= {"real", *FLOAT_BYTES}
