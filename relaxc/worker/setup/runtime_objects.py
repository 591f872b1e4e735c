"""Constructs the objects that run a plan: engines, buckets with their memory, lockstep groups and exchanges."""

from collections.abc import Sequence

import torch
import torch.distributed as dist

from relaxc.base.torch_compat.distributed import PrefixStore
from relaxc.build import native
from relaxc.comm.failure import FailureMonitor, SubgroupFailures
from relaxc.comm.process_groups import BACKEND_TIMEOUT_FACTOR, ProcessGroups, join_group
from relaxc.model.training_objects import OptimizerGroup
from relaxc.plan.enums import Stage
from relaxc.plan.manifest import Manifest
from relaxc.plan.schedule.hosts_as_workers import Placement
from relaxc.plan.schedule.plan_schedule import ScheduledBucket
from relaxc.worker.asynchronous.async_exchange import AsyncExchange
from relaxc.worker.asynchronous.exchange_manager import ExchangeManager
from relaxc.worker.asynchronous.matchmaking import Matchmaker
from relaxc.worker.attach_results import CheckedModel, ScheduledPlan
from relaxc.worker.exchange.buffers import make_memory
from relaxc.worker.exchange.intra_host_broadcast import IntraHostBroadcast
from relaxc.worker.exchange.kernel_calls import BoundBucket
from relaxc.worker.exchange.offload import OffloadedBucket
from relaxc.worker.exchange.transfers import TransferCache
from relaxc.worker.execution.lockstep_group import GroupSettings, LockstepGroup, WorkerPlace
from relaxc.worker.execution.optimizer_programs import OptimizerPrograms
from relaxc.worker.execution.plan_programs import PlanPrograms
from relaxc.worker.execution.stage_executor import StageExecutor


def make_engine(
    checked: CheckedModel,
    groups: ProcessGroups,
    failures: FailureMonitor | SubgroupFailures,
    channel: native.Channel,
    tolerates_failures: bool = False,
    hosts: Placement | None = None,
    concurrent: bool = False,
    forwards: bool = True,
) -> native.Engine:
    """Make an engine of the C++ runtime. It runs kernels, and its threads run exchanges over `channel`.

    The workers are the `hosts`, or else the processes of `groups`. With `concurrent`, each exchange of an iteration
    runs on its own thread, except over NCCL or with `tolerates_failures`. With `forwards`, a leader sends the result
    of each all-reduce to its followers.
    """
    kernels = checked.kernels
    rank, workers = (groups.rank, groups.workers) if hosts is None else (hosts.index, hosts.count)
    engine = native.Engine(
        channel,
        rank,
        workers,
        checked.manifest.seed,
        kernels.library,
        failures,
        tolerates_failures,
        kernels.device_library,
        concurrent,
    )
    if hosts is not None:
        engine.set_hosts(hosts.leaders, hosts.local if forwards else hosts.local[:1], hosts.rank)
    return engine


def bind_bucket(
    checked: CheckedModel,
    bucket: ScheduledBucket,
    sources: Sequence[native.GradientSource],
    engine: native.Engine,
    optimizer: torch.optim.Optimizer | None = None,
) -> BoundBucket:
    """Allocate the memory of a bucket. `sources` are by parameter, and a program may read the states of `optimizer`."""
    memory = make_memory(bucket, checked.device)
    own = {p: sources[p] for p in bucket.parameters}
    stream = checked.kernels.copy_stream
    offloaded = None if stream is None else OffloadedBucket(bucket, own, optimizer, stream)
    return BoundBucket(bucket, own, memory, optimizer, engine, offloaded)


def make_programs(
    checked: CheckedModel,
    scheduled: ScheduledPlan,
    sources: Sequence[native.GradientSource],
    groups: ProcessGroups,
    failures: FailureMonitor,
    channel: native.Channel,
    window: int,
    broadcast: IntraHostBroadcast | None,
) -> PlanPrograms:
    """Make the programs of all optimizers. `channel` is the runtime's Channel of synchronous exchanges."""
    manifest = scheduled.manifest
    rank = scheduled.schedule.rank
    workers = scheduled.schedule.workers
    training = checked.training
    hosts = scheduled.worker_hosts
    engine = make_engine(checked, groups, failures, channel, hosts=hosts, concurrent=True, forwards=broadcast is None)
    transfers = TransferCache(engine, hosts, broadcast)
    buckets: dict[tuple[int, OptimizerGroup], list[BoundBucket]] = {}
    for bucket in scheduled.schedule.program_buckets:
        assert isinstance(bucket.group, OptimizerGroup)
        bound = bind_bucket(checked, bucket, sources, engine, training.optimizers[bucket.group.optimizer])
        buckets.setdefault((bucket.body, bucket.group), []).append(bound)
    executor = StageExecutor(engine, transfers)
    all_groups: list[LockstepGroup] = []
    lockstep_groups: dict[int, list[LockstepGroup]] = {}
    for (_body, group), members in buckets.items():
        settings = GroupSettings(training.optimizers[group.optimizer], group.group)
        lockstep = LockstepGroup(members[0].program, members, settings, WorkerPlace(rank, workers, manifest.seed))
        for block, offset in group.stagger_offsets:
            lockstep.control.start_staggered(block, offset)
        all_groups.append(lockstep)
        lockstep_groups.setdefault(group.optimizer, []).append(lockstep)
    exchanges = _make_async_exchanges(checked, all_groups, groups, failures, transfers, window)
    by_index = {
        index: OptimizerPrograms(of_optimizer, executor, _only_average(of_optimizer, manifest))
        for index, of_optimizer in sorted(lockstep_groups.items())
    }
    programs = PlanPrograms(engine, transfers, by_index, exchanges)
    if exchanges is not None:
        for exchange in exchanges.exchanges:
            exchange.has_sync_exchanges = manifest.exchanges_gradients or programs.is_synchronous
        if not failures.is_fault_tolerant:  # such a run has its own limit
            exchanges.drop_silent_workers()
    with torch.no_grad():
        executor.initialize_states(programs.lockstep_groups)
    return programs


def _only_average(groups: Sequence[LockstepGroup], manifest: Manifest) -> bool:
    in_backward = (group for group in groups if any(path.stage(Stage.BACKWARD) for path in group.program.paths))
    return all(manifest.bodies[group.buckets[0].bucket.body].only_averages_gradients for group in in_backward)


def _make_async_exchanges(
    checked: CheckedModel,
    lockstep_groups: Sequence[LockstepGroup],
    groups: ProcessGroups,
    failures: FailureMonitor,
    transfers: TransferCache,
    window: int,
) -> ExchangeManager | None:
    """Give each lockstep group its asynchronous exchanges, in the same order on all workers. Collective."""
    # In an elastic run, `groups.store` fails as soon as the workers change, but this worker completes its step.
    store = PrefixStore("asynchronous", groups.store) if groups.matching_store is None else groups.matching_store
    matchmaker = Matchmaker(store, groups.detector, groups.timeout.total_seconds())
    exchanges: list[AsyncExchange] = []
    for group in lockstep_groups:
        by_block = {}
        for block in sorted({t.block for t in group.program.transfers if t.asynchronous}):
            process_group = _async_process_group(groups, len(exchanges), failures.is_fault_tolerant)
            channel = native.Channel(process_group, window=window)
            engine = make_engine(checked, groups, failures, channel, tolerates_failures=True)
            by_block[block] = AsyncExchange(
                group.program, block, group.buckets, group.peer_schedules, engine, transfers, matchmaker, failures
            )
            exchanges.append(by_block[block])
        group.async_exchanges = group.control.async_blocks = by_block
    return ExchangeManager(exchanges, matchmaker, groups, failures) if exchanges else None


def _async_process_group(groups: ProcessGroups, index: int, is_elastic: bool) -> dist.ProcessGroup | None:
    """Make the process group of asynchronous exchange `index`. A single worker needs none."""
    if groups.workers == 1:
        return None
    name = f"async-exchange/{index}"
    group = join_group(groups, name, range(groups.workers), BACKEND_TIMEOUT_FACTOR * groups.timeout)
    if is_elastic:  # `groups.abort` must close this group too. `lazy_gloo` says why.
        groups.by_channel[name] = [group]
    return group
