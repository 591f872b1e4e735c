"""Schedules a plan for the user's model and optimizers, and checks that the programs can serve them."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

import torch

from relaxc.errors import ExchangeError, ModelError
from relaxc.manifest import BodyPlan, Manifest, ProgramPlan
from relaxc.runtime.model.optimizer_groups import OptimizerGroup, find_groups, refuse_settings
from relaxc.runtime.model.parameters import ModelParameters
from relaxc.runtime.remedies import or_plain_delay
from relaxc.runtime.setup.worker_counts import refuse_topologies
from relaxc.schedule.plan_schedule import Schedule, govern, schedule_plan

LARGEST_BLOCK = 2**31 - 2**13
"""The most elements of one codec block: kernels count them in 32 bits, and may count past the last one."""


def schedule_model(
    manifest: Manifest,
    parameters: ModelParameters,
    optimizers: Sequence[torch.optim.Optimizer],
    workers: int,
    rank: int,
) -> tuple[Schedule, tuple[OptimizerGroup, ...]]:
    """Return the schedule, and the optimizer group of each parameter.

    Raises ModelError (RX0401, RX0414 to RX0417) or ExchangeError (RX0608, RX0614) if the plan can't serve the model.
    """
    bodies = govern(manifest, parameters.parameters)
    groups = find_groups(manifest, parameters, bodies, optimizers, workers)
    refuse_settings(manifest, bodies, groups, optimizers)
    _refuse_large(manifest, parameters, bodies)
    for program in filter(None, (manifest.bodies[body].program for body in dict.fromkeys(bodies))):
        _refuse_lbfgs(manifest, optimizers)
        refuse_topologies(program, workers)
    keys = [_lockstep_key(manifest.bodies[body].program, group) for body, group in zip(bodies, groups, strict=True)]
    owners = [group.optimizer for group in groups]
    return schedule_plan(manifest, parameters.parameters, workers, rank, keys, owners), tuple(groups)


def _lockstep_key(program: ProgramPlan | None, group: OptimizerGroup) -> OptimizerGroup:
    """Parameters of several groups of an optimizer take the same path unless the program reads settings of a group."""
    return group if program is not None and program.settings else replace(group, group=0)


def _refuse_large(manifest: Manifest, parameters: ModelParameters, bodies: Sequence[int]) -> None:
    for parameter, body in zip(parameters.parameters, bodies, strict=True):
        if parameter.elements > LARGEST_BLOCK and _has_tensor_blocks(manifest.bodies[body]):
            raise ModelError(
                "RX0416", f"parameter {parameter.name} has {parameter.elements:,} elements, too many to be one block",
                "use a codec `per block`, or exclude the parameter with a selector",
            )  # fmt: skip


def _has_tensor_blocks(body: BodyPlan) -> bool:
    """Whether some kernel treats a tensor, or a worker's chunk of it, as one block."""
    fused_kernels = body.program.fused_kernels if body.program is not None else ()
    norms = any(kernel.computes_norm for kernel in fused_kernels)
    return norms or any(e.codec is not None and e.codec.layout.unit != "block" for e in body.exchanges)


def _refuse_lbfgs(manifest: Manifest, optimizers: Sequence[torch.optim.Optimizer]) -> None:
    if any(isinstance(o, torch.optim.LBFGS) for o in optimizers):
        raise ExchangeError(
            "RX0614", "LBFGS evaluates the loss several times in a step, and a program runs once a step",
            or_plain_delay("use another optimizer", manifest.bodies),
        )  # fmt: skip
