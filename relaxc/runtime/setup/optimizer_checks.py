"""Checks that the optimizers suit the model and the plan, and are the same on all workers."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch

from relaxc.errors import ModelError
from relaxc.manifest import Manifest
from relaxc.protocol.parameters import assign
from relaxc.protocol.weight_prediction import momentum_warnings
from relaxc.runtime.comm.averaging import checksums
from relaxc.runtime.model.optimizer_groups import optimizer_settings, parameters_of
from relaxc.runtime.model.parameters import ModelParameters
from relaxc.runtime.model.plain_tensors import is_plain, plain_parts
from relaxc.runtime.remedies import or_plain_delay

OPTIMIZER_STATE = "state of an optimizer"
SAMPLE = 1024
"""Elements of a state that are compared. A worker that has loaded another checkpoint, or none, differs in these."""


def check_optimizers(
    manifest: Manifest, model: ModelParameters, optimizers: Sequence[torch.optim.Optimizer]
) -> list[str]:
    """Return warnings for the user.

    Raises ModelError: RX0419 for an optimizer that communicates itself, RX0429 for one of another model.
    """
    trained = {id(p) for p in model.tensors}
    bodies = manifest.bodies
    gradients_alone = all(body.program is None for body in bodies)
    for optimizer in optimizers:
        name = type(optimizer).__name__
        if _communicates(optimizer) and not gradients_alone:
            raise ModelError(
                "RX0419", f"{name} exchanges weights itself, and expects that all workers have the same gradients",
                or_plain_delay("use an ordinary optimizer, or a plan of `relax gradients` alone", bodies),
            )  # fmt: skip
        parameters = parameters_of(optimizer)
        if any(map(_is_freed, parameters)):
            raise ModelError(
                "RX0429", f"{name} has weights that FSDP had gathered for a forward, in place of sharded parameters",
                "call model.reshard() before you create the optimizer",
            )  # fmt: skip
        if not any(id(p) in trained for p in parameters):
            raise ModelError(
                "RX0429", f"{name} has no parameter that the model trains",
                "create the optimizer after the last change of the model, from model.parameters()",
            )  # fmt: skip
    return momentum_warnings(_groups_with_prediction(manifest, model, optimizers))


def _groups_with_prediction(
    manifest: Manifest, model: ModelParameters, optimizers: Sequence[torch.optim.Optimizer]
) -> list[tuple[torch.optim.Optimizer, dict[str, Any]]]:
    """Return the parameter groups that have a parameter with a compensated delay, each with its optimizer."""
    bodies = manifest.bodies
    numbers = assign([body.selector for body in bodies], model.parameters)
    predicted = {
        id(tensor)
        for tensor, number in zip(model.tensors, numbers, strict=True)
        if number is not None and bodies[number].compensates_delay
    }
    groups = [(optimizer, group) for optimizer in optimizers for group in optimizer.param_groups]
    return [(optimizer, group) for optimizer, group in groups if not predicted.isdisjoint(map(id, group["params"]))]


def _is_freed(parameter: torch.Tensor) -> bool:
    """Whether the memory was freed, as FSDP does with gathered weights."""
    return is_plain(parameter) and parameter.numel() > 0 and parameter.untyped_storage().size() == 0


def _communicates(optimizer: torch.optim.Optimizer) -> bool:
    return any(c.__module__.startswith("torch.distributed.optim") for c in type(optimizer).__mro__)


def optimizer_facts(
    manifest: Manifest, model: ModelParameters, optimizers: Sequence[torch.optim.Optimizer]
) -> dict[str, list[str]]:
    """The facts that must be equal on all workers if the weights are to stay equal: settings, and states from a
    checkpoint."""
    if any(body.replication != "replicated" for body in manifest.bodies):
        return {}
    names = {id(t): p.name for p, t in zip(model.parameters, model.tensors, strict=True)}
    states = []
    for optimizer in optimizers:
        for parameter, state in optimizer.state.items():
            if id(parameter) in names:
                states.append(f"{names[id(parameter)]}: {_summary(state)}")
    return {"setting of an optimizer": optimizer_settings(optimizers), OPTIMIZER_STATE: sorted(states)}


def _summary(state: dict[str, Any]) -> str:
    tensors = {key: value for key, value in state.items() if isinstance(value, torch.Tensor) and value.numel()}
    if not tensors:
        return "empty"
    samples = checksums([plain_parts(value)[0].reshape(-1)[:SAMPLE] for value in tensors.values()])
    return ", ".join(f"{key} {int(sample) & 0xFFFFFFFF:08x}" for key, sample in zip(tensors, samples, strict=True))
