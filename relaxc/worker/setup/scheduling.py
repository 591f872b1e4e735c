"""Assigns the model's parameters to buckets, and checks that the plan supports the optimizers and the world size.

The buckets follow the trace of the model, so all workers must have the same trace.
"""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

from relaxc.errors import ExchangeError, ModelError
from relaxc.model.parameters import ModelParameters, shard_of
from relaxc.model.trace.graph import as_sample
from relaxc.model.trace.tracer import trace_model
from relaxc.model.training_objects import OptimizerGroup, find_groups, refuse_settings
from relaxc.model.unsuitable_weights import refuse_shared_memory
from relaxc.plan.enums import ExchangeKind, Shape
from relaxc.plan.manifest import NO_SAMPLE, BodyPlan, Manifest, ModelTrace, ProgramPlan
from relaxc.plan.parameters import Parameter
from relaxc.plan.schedule.plan_schedule import Schedule, match_bodies, schedule_plan, unused_statements
from relaxc.plan.topology.mixing import EIGENVALUE_MARGIN, EIGENVALUE_TOLERANCE, connected, smallest_eigenvalue
from relaxc.plan.topology.registry import changes, directed, unsupported_size
from relaxc.plan.topology.topology import from_plain
from relaxc.worker.setup.signature import hash_of

WORKER_COUNTS = 16
"""How many numbers of workers are tried for a run whose workers come and go."""

LARGEST_BLOCK = 2**31 - 2**13
"""The most elements of one codec block: kernels count them in 32 bits, and may count past the last one."""


def refuse_topologies(program: ProgramPlan, workers: int) -> None:
    """Raises ExchangeError (RX0608) if a topology does not exist for this number of workers."""
    for transfer in program.transfers:
        if transfer.exchange.topology is not None:
            reason = unsupported_size(from_plain(transfer.exchange.topology), workers)
            if reason is not None:
                raise ExchangeError("RX0608", reason, "start another number of workers, or take another topology")


def refuse_worker_counts(manifest: Manifest, least: int) -> None:
    """Raises ExchangeError (RX0370, RX0608) if the plan doesn't suit some number of workers from `least` on."""
    for workers in range(least, least + WORKER_COUNTS):
        try:
            for program in manifest.programs:
                refuse_topologies(program, workers)
            mixing_warnings(manifest, workers)
        except ExchangeError as error:
            raise ExchangeError(
                error.code,
                f"a run with min_workers = {least} may come to {workers} workers: {error.message}",
                "take a spec that suits any number of workers, such as one with topology = ring",
            ) from error


def selector_warnings(manifest: Manifest, parameters: Sequence[Parameter]) -> list[str]:
    """Return a warning for each statement whose name or role selector matches no parameter."""
    return [f"`{each}` applies to no parameter of this model" for each in unused_statements(manifest, parameters)]


def mixing_warnings(manifest: Manifest, workers: int) -> list[str]:
    """Warn of topologies whose replicas never reach consensus. Raises ExchangeError (RX0370) if they would diverge."""
    exchanges = (exchange for body in manifest.bodies if not _averages_tensors(body) for exchange in body.exchanges)
    plain = [exchange.topology for exchange in exchanges if exchange.topology is not None]
    disconnected = [
        f"{topology} never connects all {workers} workers, so replicas never reach consensus"
        for topology in dict.fromkeys(map(from_plain, plain))
        if not connected(topology, workers)
    ]
    unstable = [message for body in manifest.bodies for message in _unstable_mixing(body, workers)]
    return [*disconnected, *dict.fromkeys(unstable)]


def _averages_tensors(body: BodyPlan) -> bool:
    return any(
        t.exchange.kind in (ExchangeKind.MEAN, ExchangeKind.SUM) and t.shape == Shape.TENSOR for t in body.transfers
    )


def _unstable_mixing(body: BodyPlan, workers: int) -> Iterator[str]:
    """Compare the smallest eigenvalue of each fixed, symmetric mixing matrix with the bound of the body."""
    if body.program is None or body.min_eigenvalue == 1 or workers == 1:  # the compiler warns of a bound of 1
        return
    mixes = (t.exchange for t in body.program.transfers if t.exchange.kind == ExchangeKind.MIX)
    for topology in dict.fromkeys(from_plain(mix.topology) for mix in mixes):
        if changes(topology) or directed(topology):
            continue
        eigenvalue = smallest_eigenvalue(topology, workers)
        condition = f"the smallest eigenvalue of {topology} of {workers} workers is {eigenvalue:.3g}, and must be above"
        if eigenvalue < body.min_eigenvalue - EIGENVALUE_MARGIN:
            raise ExchangeError(
                "RX0370",
                f"{condition} {body.min_eigenvalue:.3g}: replicas would diverge",
                f"use lazy({topology}), or start another number of workers",
            )
        if eigenvalue < body.min_eigenvalue + EIGENVALUE_TOLERANCE:
            yield f"{condition} {body.min_eigenvalue:.3g}: replicas may never reach consensus; use lazy({topology})"


def schedule_model(
    manifest: Manifest,
    parameters: ModelParameters,
    optimizers: Sequence[torch.optim.Optimizer],
    workers: int,
    rank: int,
) -> tuple[Schedule, tuple[OptimizerGroup, ...]]:
    """Return the schedule, and the optimizer group of each parameter.

    Raises ModelError (RX0401, RX0408, RX0414 to RX0417) or ExchangeError (RX0608, RX0614) if the plan can't serve it.
    """
    bodies = match_bodies(manifest, parameters.parameters)
    groups = find_groups(manifest, parameters, bodies, optimizers, workers)
    refuse_settings(manifest, bodies, groups, optimizers)
    refuse_shared_memory(parameters, [manifest.bodies[body] for body in bodies])
    _refuse_large(manifest, parameters, bodies)
    for program in filter(None, (manifest.bodies[body].program for body in dict.fromkeys(bodies))):
        _refuse_lbfgs(optimizers)
        refuse_topologies(program, workers)
    keys = [_lockstep_key(manifest.bodies[body].program, group) for body, group in zip(bodies, groups, strict=True)]
    return schedule_plan(manifest, parameters.parameters, workers, rank, keys), tuple(groups)


def _lockstep_key(program: ProgramPlan | None, group: OptimizerGroup) -> OptimizerGroup:
    """Return the key of a parameter's lockstep group. The optimizer's group counts only if settings are read."""
    return group if program is not None and program.settings else replace(group, group=0)


def _refuse_large(manifest: Manifest, parameters: ModelParameters, bodies: Sequence[int]) -> None:
    for parameter, body in zip(parameters.parameters, bodies, strict=True):
        if parameter.elements > LARGEST_BLOCK and _has_tensor_blocks(manifest.bodies[body]):
            raise ModelError(
                "RX0416",
                f"parameter {parameter.name} has {parameter.elements:,} elements, too many to be one block",
                "use a codec `per block`, or exclude the parameter with a selector",
            )


def _has_tensor_blocks(body: BodyPlan) -> bool:
    """Whether some kernel treats a tensor, or a worker's chunk of it, as one block."""
    fused_kernels = body.program.fused_kernels if body.program is not None else ()
    norms = any(kernel.computes_norm for kernel in fused_kernels)
    return norms or any(e.codec is not None and e.codec.layout.unit != "block" for e in body.exchanges)


def _refuse_lbfgs(optimizers: Sequence[torch.optim.Optimizer]) -> None:
    if any(isinstance(o, torch.optim.LBFGS) for o in optimizers):
        raise ExchangeError(
            "RX0614",
            "LBFGS evaluates the loss several times in a step, and a program runs once a step",
            "use another optimizer",
        )


class TracesDifferError(Exception):
    """Raised on all workers. They go on with `trace`, which has the reason and no order."""

    def __init__(self, reason: str, is_provisional: bool) -> None:
        self.trace = ModelTrace(failure=reason, is_provisional=is_provisional)


def trace_sample(model: nn.Module, sample: Any) -> ModelTrace:
    """Trace the argument `sample` of attach. The wrapper passes a trace instead, so that it keeps no batch."""
    return sample if isinstance(sample, ModelTrace) else trace_model(model, lambda: as_sample(sample))


def trace_signature(manifest: Manifest) -> tuple[str, str, bool]:
    """Return a hash of the orders and the roles in the trace, its `failure`, and whether it is provisional.

    The times in the trace are left out, since they depend on the size of the batch.
    """
    trace = manifest.trace or NO_SAMPLE
    names = list(trace.weights)
    reads = sorted(names, key=trace.needed)
    gradients = sorted(names, key=trace.ready)
    order = hash_of({"reads": reads, "gradients": gradients, "roles": str(sorted(trace.roles.items()))})
    return order, trace.failure, trace.is_provisional


def compare_traces(signatures: Sequence[Sequence[Any]]) -> None:
    """Raises TracesDifferError unless all workers have the same order. Each rank has given its `trace_signature`."""
    other = next((rank for rank, (order, *_) in enumerate(signatures) if order != signatures[0][0]), None)
    if other is not None:
        failures = (f"on rank {rank} {failure}" for rank, (_, failure, _) in enumerate(signatures) if failure)
        reason = next(failures, f"ranks 0 and {other} use the weights in different orders")
        raise TracesDifferError(reason, all(is_provisional for *_, is_provisional in signatures))


def shared_weight_warnings(manifest: Manifest, parameters: ModelParameters, replicas: int) -> list[str]:
    """Warn if the plan updates weights and covers only some ranks. Copies of a weight on other ranks may diverge."""
    ranks, world = replicas * shard_of(parameters)[1], dist.get_world_size()
    if manifest.only_compresses_gradients or ranks >= world:
        return []
    warning = (
        f"only {ranks} of the {world} ranks train this model together. Other ranks may have a copy of a weight, as "
        "two stages of a pipeline do with a tied embedding, and this spec can't keep these copies equal. In that case "
        "untie the weight, or use a spec that only compresses gradients, such as four_bits"
    )
    return [warning]
