"""Runs the operations of a stage: fused kernels, and the exchanges that they start.

Lockstep groups advance together, each up to the next exchange that it starts. Equal exchanges of several groups are
started as one. All workers start the same exchanges in the same order, because the predicates that choose the
operations are equal on all workers. The messages of a bucket are sent as soon as its kernels have run.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Sequence

from relaxc.build import native
from relaxc.kinds import OperationKind, Stage
from relaxc.manifest import FusedKernelPlan, Operand, OperationPlan
from relaxc.runtime.exchange.kernel_calls import BoundBucket, BufferVersions, plain_calls
from relaxc.runtime.exchange.offload import OffloadedBucket
from relaxc.runtime.exchange.on_demand import release
from relaxc.runtime.exchange.transfers import TransferCache
from relaxc.runtime.execution.lockstep_group import LockstepGroup
from relaxc.runtime.execution.temporary_memory import TemporaryMemory
from relaxc.schedule.copies import kernel_operands, stage_operands, stored_operands
from relaxc.schedule.message_memory import reads_by_chunk
from relaxc.schedule.stages import StagePart, early_parts, stage_parts

GroupBucket = tuple[LockstepGroup, BoundBucket]


class Executor:
    """Runs the stages of lockstep groups on one engine."""

    def __init__(self, engine: native.Engine, transfers: TransferCache) -> None:
        self._engine, self._transfers = engine, transfers
        self.temporaries = TemporaryMemory(transfers)
        self.results = 0
        """Counts the kernels that have changed weights, gradients or states in iterations with a mean or sum over all
        workers. In a handover, the worker with the highest count has the newest state."""

    def initialize_states(self, groups: Sequence[LockstepGroup]) -> None:
        """Compute the initial values of all states that are tensors."""
        for group in groups:
            group.before_first_iteration()
            for offloaded in _offloaded(group.buckets):
                offloaded.fetch(kernel_operands(group.program, group.program.start))
            for number in group.program.start:
                for bucket in group.buckets:
                    self._compute(group, bucket, number)

    def run_stage(self, groups: Sequence[LockstepGroup], stage: Stage, started: Collection[LockstepGroup] = ()) -> None:
        """Run a stage. The groups in `started` have run its first part in `start_early`."""
        for group in groups:  # all copies start now, so later buckets arrive while the kernels of earlier ones run
            for offloaded in _offloaded(group.buckets):
                offloaded.fetch(stage_operands(group, stage, group in started))
        for starting in stage_parts(groups, stage, _exchange_key, started):
            for _ in self._run_parts(starting):
                pass
        for group in groups:
            for exchange in group.async_exchanges.values():
                exchange.on_stage_done(stage, group.path)

    def run_bucket(self, group: LockstepGroup, bucket: BoundBucket, stage: Stage) -> None:
        """Run a stage that starts no exchange, for one bucket."""
        if bucket.offloaded is not None:
            bucket.offloaded.fetch(stage_operands(group, stage))
        self._run_operations(group, bucket, group.stage(stage))

    def start_early(self, groups: Sequence[LockstepGroup]) -> tuple[list[GroupBucket], Iterator[None]]:
        """Prepare the first exchange of each group.

        Return the buckets in the order in which they are sent, and an iterator that sends one bucket in each step.
        """
        parts = early_parts(groups, _exchange_key)
        order = [(part.group, bucket) for starting in parts for part, bucket in _by_bucket(starting)]
        return order, (step for starting in parts for step in self._run_parts(starting))

    def _run_parts(self, starting: Sequence[StagePart[LockstepGroup]]) -> Iterator[None]:
        """Run parts that start the same exchange, or none. Yield after each bucket."""
        send = None
        for part, bucket in _by_bucket(starting):
            if send is None and part.transfer is not None:
                send = self._start_exchange(starting, part.transfer)
            self._run_operations(part.group, bucket, part.operations)
            if send is not None:
                send(bucket)
            yield

    def _start_exchange(
        self, starting: Sequence[StagePart[LockstepGroup]], number: int
    ) -> Callable[[BoundBucket], None]:
        """Start transfer `number`. Return a function that sends a bucket, and must be called for each bucket."""
        group = starting[0].group
        transfer = group.program.transfers[number]
        if transfer.asynchronous:
            return group.async_exchanges[transfer.block].reserve_messages(number)
        buckets = sorted((b for part in starting for b in part.group.buckets), key=lambda bucket: bucket.number)
        peers = group.peer_schedules[number].peers_at(group.flow.rounds[transfer.block])
        version = group.buffer_version(Operand.buffer(number), delayed=False)
        job = self._transfers.start(buckets, number, peers, version, group.t)
        return lambda bucket: self._transfers.send_bucket(job, bucket)

    def _run_operations(self, group: LockstepGroup, bucket: BoundBucket, operations: Sequence[OperationPlan]) -> None:
        done = 0
        try:
            for operation in operations:
                self._run_operation(group, bucket, operation)
                done += 1
        finally:  # if an exchange fails, the weights must still agree with the states that the kernels have written
            if bucket.offloaded is not None:
                bucket.offloaded.store(stored_operands(group.program, operations[:done]))
        self.temporaries.after_operations(group, bucket, operations)

    def _run_operation(self, group: LockstepGroup, bucket: BoundBucket, operation: OperationPlan) -> None:
        if operation.kind == OperationKind.COMPUTE:
            self._compute(group, bucket, operation.number)
            self.results += group.applies_collective(operation.number)
        elif operation.kind == OperationKind.FINISH and not group.program.transfers[operation.number].asynchronous:
            version = group.buffer_version(Operand.buffer(operation.number), operation.delayed)
            self._transfers.wait(bucket, operation.number, version)

    def _compute(self, group: LockstepGroup, bucket: BoundBucket, number: int) -> None:
        fused_kernel = bucket.program.fused_kernels[number]
        versions = group.buffer_versions(bucket.typed_kernel(fused_kernel).operands, fused_kernel.delayed_operands)
        key, scalars = _random_key(group, fused_kernel), group.scalars_of(fused_kernel)
        encoded = self.temporaries.prepare(bucket, versions)
        if encoded and reads_by_chunk(fused_kernel, len(encoded), bucket.members):
            for call in self._transfers.decode_by_chunk(bucket, encoded[0].number, number, versions):
                self._engine.run([call], key, scalars)
            return
        for operand in encoded:
            self._transfers.decode(bucket, operand.number, versions[operand])
        calls, weights = self._calls(group, bucket, number, versions)
        if bucket.offloaded is not None:
            bucket.offloaded.has_arrived(bucket.typed_kernel(fused_kernel).operands, wait=True)
        self._engine.run(calls, key, scalars, weights)
        for operand in encoded:
            release(bucket.memory.of(operand, versions[operand]).tensor)

    def _calls(
        self, group: LockstepGroup, bucket: BoundBucket, number: int, versions: BufferVersions
    ) -> tuple[list[native.Call], list[float] | None]:
        """The runtime's calls of a fused kernel, and the mixing weights of the messages that it decodes."""
        fused_kernel = bucket.program.fused_kernels[number]
        if fused_kernel.transfer is None:
            return plain_calls(bucket, number, versions), None
        version = group.buffer_version(Operand.buffer(fused_kernel.transfer), delayed=False)
        transfer = self._transfers.active(bucket, fused_kernel.transfer, version)
        if fused_kernel.encodes is not None:
            return self._transfers.encodes(bucket, number, transfer, versions), None
        return self._transfers.decodes(bucket, number, transfer, versions), list(transfer.peers.weights) or None


def _by_bucket(starting: Sequence[StagePart[LockstepGroup]]) -> list[tuple[StagePart[LockstepGroup], BoundBucket]]:
    return sorted(((part, bucket) for part in starting for bucket in part.group.buckets), key=lambda p: p[1].number)


def _offloaded(buckets: Sequence[BoundBucket]) -> Iterator[OffloadedBucket]:
    return (bucket.offloaded for bucket in buckets if bucket.offloaded is not None)


def _random_key(group: LockstepGroup, fused_kernel: FusedKernelPlan) -> int:
    """The key of a kernel's random numbers: the iteration, or the round of an asynchronous exchange, whose
    workers are in different iterations."""
    transfer = None if fused_kernel.transfer is None else group.program.transfers[fused_kernel.transfer]
    return group.flow.rounds[transfer.block] if transfer is not None and transfer.asynchronous else group.t


def _exchange_key(group: LockstepGroup, number: int) -> tuple[int, ...]:
    """Return a key that is equal for transfers that are sent together. An asynchronous transfer is sent alone."""
    transfer = group.program.transfers[number]
    if transfer.asynchronous:
        return group.buckets[0].number, number, -1
    round = group.peer_schedules[number].round_of(group.flow.rounds[transfer.block])
    version = group.buffer_version(Operand.buffer(number), delayed=False)
    return group.buckets[0].bucket.body, number, round, version, group.t


class DeferredWork:
    """The deferred stage of an iteration, which each module completes for the buckets that it reads."""

    def __init__(self, groups: Sequence[LockstepGroup], executor: Executor) -> None:
        self._executor = executor
        self.pending: dict[int, GroupBucket] = {
            bucket.number: (group, bucket) for group in groups for bucket in group.buckets
        }

    def complete_bucket(self, number: int) -> None:
        if number in self.pending:
            self._executor.run_bucket(*self.pending.pop(number), Stage.DEFERRED)

    def complete_all(self) -> None:
        for number in sorted(self.pending):
            self.complete_bucket(number)
