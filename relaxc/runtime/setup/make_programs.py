"""Makes what runs the programs of a plan: buckets, lockstep groups and exchanges."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import torch
from torch._C._distributed_c10d import PrefixStore  # torch.distributed doesn't export them to type checkers

from relaxc.runtime.asynchronous.async_exchange import AsyncExchange
from relaxc.runtime.asynchronous.async_exchanges import AsyncExchanges
from relaxc.runtime.asynchronous.matchmaking import Matchmaker
from relaxc.runtime.attach_results import CheckedModel, LoadedKernels, ScheduledPlan
from relaxc.runtime.comm.failure import FailureMonitor
from relaxc.runtime.comm.process_groups import BACKEND_TIMEOUT_FACTOR, ProcessGroups, join_group
from relaxc.runtime.exchange.buffers import make_memory
from relaxc.runtime.exchange.kernel_calls import BoundBucket
from relaxc.runtime.exchange.low_rank import start_factors
from relaxc.runtime.exchange.transfers import TransferCache
from relaxc.runtime.execution.executor import Executor
from relaxc.runtime.execution.iteration_state import IterationState
from relaxc.runtime.execution.lockstep_group import LockstepGroup, Settings, Worker
from relaxc.runtime.execution.module_waits import find_waits
from relaxc.runtime.execution.programs import ProgramRuntime
from relaxc.runtime.membership.membership import Membership
from relaxc.runtime.model.gradient_source import GradientSource
from relaxc.runtime.model.optimizer_groups import OptimizerGroup
from relaxc.schedule.buckets import Bucket


def make_programs(
    checked: CheckedModel,
    scheduled: ScheduledPlan,
    sources: Sequence[GradientSource],
    groups: ProcessGroups,
    failures: FailureMonitor,
    channel: Any,
    pipeline_depth: int,
    membership: Membership | None,
) -> ProgramRuntime | None:
    """Return None if no parameter has a program. `channel` is the runtime's Channel of synchronous exchanges."""
    if not scheduled.program_schedule.buckets:
        return None
    manifest, rank, workers = scheduled.manifest, groups.rank, groups.workers
    training, runtime = checked.training, checked.kernels.runtime
    make_engine = partial(_make_program_engine, checked.kernels, groups, manifest.seed, failures)
    engine = make_engine(channel)
    transfers = TransferCache(engine, workers, rank, manifest.piece_bytes, manifest.few_piece_bytes)
    buckets: dict[tuple[int, OptimizerGroup], list[BoundBucket]] = {}
    for number, bucket in enumerate(scheduled.program_schedule.buckets):
        bound = _bind(checked, scheduled, sources, engine, number, bucket)
        transfers.add(bound)
        buckets.setdefault((bucket.body, _group_of(bucket)), []).append(bound)

    def async_engine(group: Any) -> Any:
        return make_engine(runtime.Channel(group, pipeline_depth=pipeline_depth), tolerates_failures=True)

    executor, exchanges = (
        Executor(engine, transfers),
        _AsyncExchangeMaker(groups, failures, membership, transfers, async_engine),
    )
    lockstep_groups: dict[int, list[LockstepGroup]] = {}
    for (_body, group), members in buckets.items():
        settings = Settings(training.optimizers[group.optimizer], group.group)
        lockstep = LockstepGroup(members[0].program, members, settings, Worker(rank, workers, manifest.seed))
        for block, offset in group.stagger_offsets:
            lockstep.control.start_staggered(block, offset)
        lockstep.set_async_exchanges(exchanges.make(lockstep))
        lockstep_groups.setdefault(group.optimizer, []).append(lockstep)
    states = [
        IterationState(lockstep_groups[n], executor) if n in lockstep_groups else None
        for n in range(len(training.optimizers))
    ]
    programs = ProgramRuntime(engine, transfers, states, training.scaler, exchanges.all())
    programs.waits = find_waits(manifest, training.model, programs.iteration_states)
    if programs.async_exchanges is not None:
        exchanges_gradients = any(body.gradient is not None for body in manifest.bodies)
        programs.async_exchanges.set_has_sync_exchanges(exchanges_gradients or programs.is_synchronous)
    with torch.no_grad():
        executor.initialize_states(programs.lockstep_groups)
    return programs


def _make_program_engine(
    kernels: LoadedKernels, groups: ProcessGroups, seed: int, failures: FailureMonitor, channel: Any, **settings: bool
) -> Any:
    """The C++ runtime's ProgramEngine, which runs kernels and exchanges of programs."""
    return kernels.runtime.ProgramEngine(
        channel, groups.rank, groups.workers, seed, kernels.library, failures, device=kernels.device_library, **settings
    )


def _group_of(bucket: Bucket) -> OptimizerGroup:
    assert isinstance(bucket.group, OptimizerGroup)
    return bucket.group


def _bind(
    checked: CheckedModel,
    scheduled: ScheduledPlan,
    sources: Sequence[GradientSource],
    engine: Any,
    number: int,
    bucket: Bucket,
) -> BoundBucket:
    program = scheduled.manifest.bodies[bucket.body].program
    assert program is not None
    parameters, schedule = scheduled.parameters, scheduled.schedule
    memory = make_memory(program, bucket, parameters.parameters, schedule.workers, schedule.rank, parameters.device)
    members = tuple(parameters.parameters[p] for p in bucket.parameters)
    start_factors(program, memory, members, scheduled.manifest.seed)
    own = {p: sources[p] for p in bucket.parameters}
    optimizer = checked.training.optimizers[_group_of(bucket).optimizer]
    return BoundBucket(number, bucket, program, members, own, memory, optimizer, checked.kernels.runtime, engine)


class _AsyncExchangeMaker:
    """Makes the asynchronous exchanges of lockstep groups, in the same order on all workers.

    Each exchange has a process group of its own.
    """

    def __init__(
        self,
        groups: ProcessGroups,
        failures: FailureMonitor,
        membership: Membership | None,
        transfers: TransferCache,
        make_engine: Callable[[Any], Any],
    ) -> None:
        """`make_engine` makes the engine of one exchange from its process group."""
        self._groups, self._failures, self._transfers, self._make_engine = groups, failures, transfers, make_engine
        self._exchanges: list[AsyncExchange] = []
        if membership is None:
            store = PrefixStore("asynchronous", groups.store)
        else:  # `groups.store` fails as soon as the view ends, but this worker completes its iteration
            store = PrefixStore(f"asynchronous/{membership.view.number}", membership.store)
        self._matchmaker = Matchmaker(store, groups.rank, groups.workers, groups.timeout.total_seconds())

    def make(self, group: LockstepGroup) -> dict[int, AsyncExchange]:
        blocks = sorted({t.block for t in group.program.transfers if t.asynchronous})
        return {block: self._exchange(group, block) for block in blocks}

    def _exchange(self, group: LockstepGroup, block: int) -> AsyncExchange:
        engine = self._make_engine(self._process_group())
        exchange = AsyncExchange(
            group.program, block, group.buckets, group.peer_schedules, engine, self._transfers, self._matchmaker,
            self._failures,
        )  # fmt: skip
        self._exchanges.append(exchange)
        return exchange

    def _process_group(self) -> Any:
        groups = self._groups
        if groups.workers == 1:
            return None
        name, limit = f"async-exchange/{len(self._exchanges)}", BACKEND_TIMEOUT_FACTOR * groups.timeout
        return join_group(groups.store, name, groups.rank, groups.workers, limit)

    def all(self) -> AsyncExchanges | None:
        if not self._exchanges:
            return None
        return AsyncExchanges(self._exchanges, self._matchmaker, self._groups, self._failures)
