"""Refuses trained weights that a plan's writes to them would ruin. `bodies` has the body of each parameter."""

import math
from collections.abc import Sequence

import torch

from relaxc.errors import ModelError
from relaxc.model.parameters import ModelParameters
from relaxc.model.training_objects import OptimizerGroup, setting_of
from relaxc.model.weight_decay import EFFECTIVE_WEIGHT_DECAY
from relaxc.plan.enums import ExchangeKind
from relaxc.plan.manifest import BodyPlan
from relaxc.plan.message_layout import FLOAT_BYTES

LARGEST_DECAY, LARGEST_FITTED_DECAY = 0.5, 15
"""The limits for a tensor's RMS times its weight decay, which is the size of the decay in steps of Adam.

In the interpreter, two workers made 120 steps of AdamW on a 24 x 24 table of which a fifth was a constant. sparseloco
lost 2 % of its progress at 0.44, and 16 % at 4.4. late_signs lost 1.5 % at 4.4, and 28 % at 13. late_updates, which
has `fitted`, lost nothing at 13, 1 % at 44, and 41 % at 440."""
LARGEST_QUANTIZED_RMS = 10
"""The limit for the RMS if the weights themselves are quantized. deepsqueeze lost 4 % at 13, and 54 % at 44.

No other limit is lower, since the normalization layers of pretrained models have dead channels and an RMS above 2."""
USUAL_GRADIENT = 0.01
"""An estimate of SGD's step, in steps of Adam."""
SMALL, SMALL_FRACTION = 1e-3, 0.01
"""A large tensor is refused only if this fraction of its elements is below SMALL times its RMS. A normal distribution
has less than a tenth as many."""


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
def refuse_large_constants(
    parameters: ModelParameters,
    bodies: Sequence[BodyPlan],
    groups: Sequence[OptimizerGroup],
    optimizers: Sequence[torch.optim.Optimizer],
) -> None:
    """Raises ModelError (RX0430) if large elements would set the quantization step of their small neighbours."""
    for parameter, weight, body, group in zip(parameters.parameters, parameters.local, bodies, groups, strict=True):
        if not (weight.numel() and _quantizes_weights_or_updates(body)):
            continue
        optimizer = optimizers[group.optimizer]
        rms = float(torch.linalg.vector_norm(weight, dtype=torch.promote_types(weight.dtype, torch.float32)))
        rms /= math.sqrt(weight.numel())
        is_large = rms > _largest_rms(body, optimizer, group.group)
        if (rms == math.inf and weight.isinf().any()) or (
            is_large and (weight.abs() < SMALL * rms).sum() >= SMALL_FRACTION * weight.numel()
        ):
            raise ModelError(
                "RX0430",
                f"parameter {parameter.name} has elements as large as {float(weight.abs().max()):g}, so the "
                f"quantization of `{body.statement}` would ruin the others",
                "keep such constants in a buffer that forward() adds, or take a spec that only compresses gradients",
            )


def _field_kinds(body: BodyPlan) -> set[str]:
    return {field.wire.kind for each in body.exchanges if each.codec for field in each.codec.layout.fields}


def _quantizes_weights_or_updates(body: BodyPlan) -> bool:
    """Whether the body quantizes weights or updates, so that one huge element spoils its block's step or budget.

    If the replicas stay equal and no state copies the weights, the body sends gradients.
    """
    sends_them = _writes_weights(body) and (bool(body.weight_states) or body.replication != "replicated")
    return sends_them and not _field_kinds(body) <= {"real", *FLOAT_BYTES}


def _largest_rms(body: BodyPlan, optimizer: torch.optim.Optimizer, group: int) -> float:
    if not body.weight_states or any(each.kind == ExchangeKind.MIX for each in body.exchanges):
        return LARGEST_QUANTIZED_RMS
    settings = optimizer.param_groups[group]
    decay = setting_of(optimizer, settings, EFFECTIVE_WEIGHT_DECAY) or setting_of(optimizer, settings, "weight_decay")
    step = 1 if setting_of(optimizer, settings, "is_adaptive") else USUAL_GRADIENT
    limit = LARGEST_FITTED_DECAY if "fitted" in _field_kinds(body) else LARGEST_DECAY
    return max(limit * step / decay, LARGEST_QUANTIZED_RMS) if decay else math.inf
