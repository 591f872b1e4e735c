"""Chooses the checks that a plan needs."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import torch
import torch.distributed as dist

from relaxc.runtime.attach_results import Connection, ScheduledPlan
from relaxc.runtime.loop.checks.blocking_calls import BlockingCalls
from relaxc.runtime.loop.checks.loop_check import LoopCheck
from relaxc.runtime.loop.checks.overwritten_weights import GatheredWeights, MasterWeights
from relaxc.runtime.loop.checks.repeated_exchanges import RepeatedExchanges


def loop_checks(
    optimizers: Sequence[torch.optim.Optimizer], workers: dist.ProcessGroup | None, scheduled: ScheduledPlan,
    connection: Connection,
) -> Iterator[LoopCheck]:  # fmt: skip
    """Yield the checks for one set of connected workers. `workers` is the user's process group."""
    programs, has_peers = connection.programs, connection.groups.workers > 1
    exchanges_gradients = any(
        scheduled.manifest.bodies[body].gradient is not None for body in scheduled.schedule.bodies
    )
    if exchanges_gradients and has_peers and connection.groups.rank == 0:
        yield RepeatedExchanges()
    if not programs or not has_peers:
        return
    if scheduled.manifest.exchanges_seldom:
        yield BlockingCalls(workers, programs)
    for number, of_optimizer in enumerate(programs.by_optimizer_number):
        groups = of_optimizer.lockstep_groups if of_optimizer is not None else ()
        buckets = [bucket for group in groups for bucket in group.buckets]
        local = [b for b in buckets if not scheduled.manifest.bodies[b.body].has_replicated_gradient]
        if local:
            sources = {p.name: bucket.sources[p.number] for bucket in local for p in bucket.members}
            yield GatheredWeights(number, optimizers[number], sources, workers, connection)
        if written := [source for b in buckets if b.program.writes_weights for source in b.sources.values()]:
            yield MasterWeights(number, optimizers[number], written[-1])  # the last layer gets the densest gradients
