"""Schedules the exchanges of programs for a model and a number of workers: buckets, and the size of every message."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace

import torch

from relaxc.errors import ExchangeError, ModelError
from relaxc.manifest import BodyPlan, Manifest, ProgramPlan
from relaxc.runtime.attach_results import ScheduledPrograms
from relaxc.runtime.exchange.peers import PeerSchedule
from relaxc.runtime.model.optimizer_groups import OptimizerGroup, find_groups, reads_settings, refuse_settings
from relaxc.runtime.model.parameters import ModelParameters
from relaxc.runtime.remedies import or_plain_delay
from relaxc.runtime.setup.worker_counts import refuse_topologies
from relaxc.schedule.buckets import Bucket, program_buckets
from relaxc.schedule.gradients import Schedule
from relaxc.schedule.transfers import TransferSchedule, schedule_transfer

LARGEST_BLOCK = 2**31 - 2**13
"""The most elements of one codec block: kernels count them in 32 bits, and may count past the last one."""


def schedule_programs(
    manifest: Manifest, parameters: ModelParameters, schedule: Schedule, optimizers: Sequence[torch.optim.Optimizer]
) -> ScheduledPrograms:
    """Raise ModelError (RX0414 to RX0417) or ExchangeError (RX0608, RX0614) if a program can't serve the model."""
    groups = find_groups(manifest, parameters, schedule.bodies, optimizers, schedule.workers)
    refuse_settings(manifest, schedule.bodies, groups, optimizers)
    lockstep = [
        _lockstep_key(manifest.bodies[body].program, group) for body, group in zip(schedule.bodies, groups, strict=True)
    ]
    buckets = program_buckets(manifest, parameters.parameters, schedule.bodies, lockstep)
    _refuse_large(manifest, parameters, schedule.bodies)
    if buckets:
        _refuse_lbfgs(manifest, optimizers)
    for bucket in buckets:
        refuse_topologies(_program(manifest, bucket), schedule.workers)
    transfers = list(_schedule_transfers(manifest, parameters, schedule, buckets))
    return ScheduledPrograms(
        tuple(groups), buckets, tuple(piece for transfer in transfers for piece in transfer.pieces),
        tuple(transfer.dense_bytes for transfer in transfers if transfer.dense_bytes),
    )  # fmt: skip


def _lockstep_key(program: ProgramPlan | None, group: OptimizerGroup) -> OptimizerGroup:
    """Parameters of several groups of an optimizer take the same path unless the program reads settings of a group."""
    return group if program is not None and reads_settings(program) else replace(group, group=0)


def _schedule_transfers(
    manifest: Manifest, parameters: ModelParameters, schedule: Schedule, buckets: Sequence[Bucket]
) -> Iterator[TransferSchedule]:
    for number, bucket in enumerate(buckets):
        members = [parameters.parameters[p] for p in bucket.parameters]
        for transfer in _program(manifest, bucket).transfers:
            peers = PeerSchedule(transfer.exchange, schedule.workers, schedule.rank, manifest.seed).peers_at(0)
            yield schedule_transfer(
                transfer, members, number, schedule.workers, schedule.rank, manifest.piece_bytes,
                targets=peers.send_to, sources=peers.receive_from, few_piece_bytes=manifest.few_piece_bytes,
            )  # fmt: skip


def _program(manifest: Manifest, bucket: Bucket) -> ProgramPlan:
    program = manifest.bodies[bucket.body].program
    assert program is not None
    return program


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
    norms = any(kernel.label == "measure" for kernel in fused_kernels)
    return norms or any(e.codec is not None and e.codec.unit != "block" for e in body.exchanges)


def _refuse_lbfgs(manifest: Manifest, optimizers: Sequence[torch.optim.Optimizer]) -> None:
    if any(isinstance(o, torch.optim.LBFGS) for o in optimizers):
        raise ExchangeError(
            "RX0614", "LBFGS evaluates the loss several times in a step, and a program runs once a step",
            or_plain_delay("use another optimizer", manifest.bodies),
        )  # fmt: skip
