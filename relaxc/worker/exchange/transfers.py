"""Binds transfers to memory. Message buffers and the C++ runtime's jobs are created lazily, and then cached."""

from collections import OrderedDict, defaultdict
from collections.abc import Hashable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial

import torch

from relaxc.base.torch_compat.distributed import unprofiled
from relaxc.build import native
from relaxc.plan.manifest import Operand
from relaxc.plan.schedule.hosts_as_workers import Placement, schedule_of_process, schedule_without_forwarding
from relaxc.plan.schedule.routes import Peers
from relaxc.plan.schedule.transfers import (
    Area,
    MessageCall,
    TransferSchedule,
    has_messages_per_version,
    zero_copy_pieces,
)
from relaxc.worker.exchange.buffers import allocate, is_allocated, release
from relaxc.worker.exchange.intra_host_broadcast import IntraHostBroadcast
from relaxc.worker.exchange.kernel_calls import (
    BoundBucket,
    BufferVersions,
    ChunkCalls,
    chunk_calls,
    decode_call,
    fused_call,
    route_kernel_call,
    zero_copy_send,
)
from relaxc.worker.exchange.messages import (
    MessageStorage,
    aliased_messages,
    buffers_of,
    runtime_piece,
    sum_piece,
)

MAX_CACHED_JOBS = 256
"""The capacity of each cache. Random peers among many workers would otherwise fill the memory."""
Key = tuple[int, int, int]
"""The indices of a bucket, a transfer, and a version of its exchange buffer."""


@dataclass(frozen=True)
class BoundTransfer:
    """One transfer of one bucket with certain peers."""

    schedule: TransferSchedule
    peers: Peers
    pieces: tuple[native.Piece, ...]
    shared: MessageStorage
    """The storage of the messages, which the transfers with other peers use too."""
    messages: tuple[tuple[torch.Tensor, ...], ...] = ()
    """By piece."""
    decode_references: tuple[native.DecodeReferences, ...] = ()
    """By piece, for a codec that decodes with the receiver's value."""
    zero_copy: frozenset[int] = frozenset()
    """The pieces whose own message is the memory of a weight."""
    storage: tuple[torch.Tensor, ...] = ()
    """The flat tensors that hold the messages. They need memory during the whole exchange."""
    aliased: tuple[torch.Tensor, ...] = ()
    """The messages outside of `storage`, which are views of weights or of saved values."""
    calls: dict[Hashable, list[native.Call]] = field(default_factory=dict)
    """Calls of fused kernels that encode or decode the messages."""
    by_chunk: dict[Hashable, ChunkCalls] = field(default_factory=dict)
    """Calls of fused kernels that read an encoded result chunk by chunk."""


class TransferCache:
    """The transfers that run on one engine."""

    def __init__(
        self, engine: native.Engine, hosts: Placement | None = None, broadcast: IntraHostBroadcast | None = None
    ) -> None:
        """`hosts` is given if each host is one worker. Without `broadcast`, `engine` forwards the leader's results."""
        self._engine = engine
        self.hosts = hosts
        self.broadcast = broadcast
        self.lacks_results_in_flight = broadcast is not None and hosts is not None and hosts.is_follower
        """Whether this process gets a result only when it is due."""
        self._messages: dict[Key, MessageStorage] = {}
        self._bound: dict[tuple[int, int], OrderedDict[Hashable, BoundTransfer]] = defaultdict(OrderedDict)
        """By bucket and transfer, and then by peers and version."""
        self._encoded: dict[Key, tuple[BoundTransfer, int]] = {}
        """The transfers whose result stays encoded, with the iteration or round that their random numbers depend on."""
        self._retired: dict[int, tuple[torch.Tensor, native.PersistentExchange | None]] = {}
        """By id, a retired tensor and its last job."""
        self._jobs: OrderedDict[Hashable, native.PersistentExchange] = OrderedDict()
        self._active: dict[Key, tuple[native.PersistentExchange | None, BoundTransfer]] = {}
        """For each key, the job and the transfer that were started last."""
        self.any_started = False
        """Whether a synchronous exchange has been started."""
        self.predicted_bytes = 0

    # --- synchronous exchanges

    def start(
        self, buckets: Sequence[BoundBucket], index: int, peers: Peers, version: int, t: int
    ) -> native.PersistentExchange:
        """Start transfer `index` of these buckets as one job. Each bucket is sent after `send_bucket`."""
        transfers = [self.bound_transfer(bucket, index, peers, version) for bucket in buckets]
        job = self._job(buckets, index, peers, version, transfers)
        for bucket, transfer in zip(buckets, transfers, strict=True):
            shared = transfer.shared
            if shared.last_job is not None and shared.last_job is not job:
                self._engine.wait_reusable(shared.last_job)
            shared.last_job = job
            self._active[bucket.index, index, version] = (job, transfer)
            self.any_started = True
            if index in bucket.memory.encoded:
                self._encoded[bucket.index, index, version] = transfer, t
            self.predicted_bytes += transfer.schedule.sent_bytes
        with unprofiled():
            self._engine.start(job, t, list(peers.weights) or None, deferred=True)
        return job

    def send_bucket(self, job: native.PersistentExchange, bucket: BoundBucket) -> None:
        """Send a bucket, whose messages are encoded."""
        self._engine.mark_ready(job, bucket.index)

    def wait(self, bucket: BoundBucket, index: int, version: int, t: int) -> None:
        """Wait in iteration `t` for the result of a transfer. A result from a checkpoint has no job to wait for."""
        job, transfer = self._active.get((bucket.index, index, version), (None, None))
        if job is not None:
            self._engine.wait(job, bucket.index)
        if self.broadcast is None:
            return
        if transfer is not None and transfer.schedule.decodes:
            self.broadcast.run([*transfer.storage, *transfer.aliased], t)
            return
        for flat in bucket.memory.exchange_buffers[index][version : version + 1]:
            self.allocate(flat.tensor)
            self.broadcast.run([flat.tensor], t)

    # --- asynchronous exchanges

    def use_async(self, bucket: BoundBucket, index: int, peers: Peers, round: int) -> None:
        """Let kernels use the messages of this round of an asynchronous exchange. Its job runs on another engine."""
        transfer = self.bound_transfer(bucket, index, peers, 0)
        self._active[bucket.index, index, 0] = (None, transfer)
        if index in bucket.memory.encoded:
            self._encoded[bucket.index, index, 0] = transfer, round

    def replace_buffers(self, bucket: BoundBucket, index: int) -> None:
        """Never use the messages of a transfer again, since a failed job may still write to them."""
        self._bound.pop((bucket.index, index), None)
        for by_key in (self._messages, self._active, self._encoded):
            by_key.pop((bucket.index, index, 0), None)

    def discard(self) -> None:
        """Wait until nothing is in flight, and forget all results."""
        self._engine.drain()
        self._active.clear()

    # --- results that stay encoded

    def is_encoded(self, bucket: BoundBucket, index: int, version: int) -> bool:
        """Return whether the latest result of a transfer is still encoded. A result from a checkpoint never is."""
        return (bucket.index, index, version) in self._encoded

    def decode(self, bucket: BoundBucket, index: int, version: int) -> None:
        """Write a complete result to the exchange buffer, if it has stayed encoded."""
        if self.is_encoded(bucket, index, version):
            transfer, iteration = self._encoded[bucket.index, index, version]
            self.allocate(bucket.memory.exchange_buffers[index][version].tensor)
            if "decode" not in transfer.calls:
                decodes = transfer.schedule.decodes
                transfer.calls["decode"] = [decode_call(bucket, index, version, c, transfer.messages) for c in decodes]
            self._engine.run(transfer.calls["decode"], iteration, [], list(transfer.peers.weights) or None)

    def decode_by_chunk(
        self, bucket: BoundBucket, index: int, kernel: int, versions: BufferVersions
    ) -> Iterator[native.Call]:
        """Decode a result chunk by chunk. After each chunk, yield the call of the fused kernel that reads it."""
        transfer, iteration = self._encoded[bucket.index, index, versions[Operand.buffer(index)]]
        key = (kernel, *sorted(versions.items()))
        bound = transfer.by_chunk.get(key) or chunk_calls(
            bucket.for_kernel(kernel), kernel, versions, index, transfer.schedule.decodes, transfer.messages
        )
        if kernel not in bucket.optimizer_readers:
            transfer.by_chunk[key] = bound
        allocate(bound.decoded)
        for decode, read in bound.calls:
            self._engine.run([decode], iteration, [], list(transfer.peers.weights) or None)
            yield read
        release(bound.decoded)

    def before_load(self) -> None:
        """Forget the encoded results and the retired tensors, since a checkpoint is about to fill the buffers."""
        self._encoded.clear()
        self._retired.clear()

    # --- memory on demand

    def allocate(self, tensor: torch.Tensor) -> None:
        """Allocate memory for a temporary or a flat tensor of messages, and cancel its release if it was retired."""
        self._retired.pop(id(tensor), None)
        allocate(tensor)

    def retire(self, bucket: BoundBucket, index: int, version: int, in_flight: bool) -> None:
        """Mark the tensors of a transfer that no later iteration reads, for `release_retired`.

        `in_flight` says that the result has yet to be applied. The tensors that hold the result are then kept.
        """
        key = (bucket.index, index, version)
        storage = self._storage(bucket, index, version)
        is_encoded = self.is_encoded(bucket, index, version)
        is_async = bucket.program.transfers[index].asynchronous
        if not in_flight:
            self._encoded.pop(key, None)
        if not in_flight or not (is_encoded or is_async):
            self._retire(storage.flat_tensors, storage.last_job)
        if not in_flight or is_encoded:
            buffers = bucket.memory.exchange_buffers[index][version : version + 1]
            self._retire([flat.tensor for flat in buffers], self._active.get(key, (None,))[0])

    def _retire(self, tensors: Sequence[torch.Tensor], job: native.PersistentExchange | None) -> None:
        self._retired.update((id(t), (t, job)) for t in tensors if t.numel() and is_allocated(t))

    def release_retired(self) -> None:
        """Release the retired tensors whose jobs have ended. A job ends shortly after its result has arrived."""
        for key, (tensor, job) in list(self._retired.items()):
            if job is None or self._engine.is_done(job):
                release(tensor)
                del self._retired[key]

    def release_messages(self) -> None:
        """Release all messages, after the engine has stopped."""
        for storage in self._messages.values():
            for flat in storage.flat_tensors:
                release(flat)

    # --- calls of fused kernels

    def message_calls(
        self, bucket: BoundBucket, kernel: int, index: int, version: int, versions: BufferVersions
    ) -> tuple[list[native.Call], list[float] | None]:
        """Return the calls of a fused kernel that encodes or decodes the messages of transfer `index`.

        The second value has the mixing weights of the messages that the kernel decodes, if there are any.
        """
        transfer = self._active[bucket.index, index, version][1]
        encodes = bucket.program.fused_kernels[kernel].encodes is not None
        key = (kernel, *versions.values())
        if (bound := transfer.calls.get(key)) is None:
            make, of_run = self._encode if encodes else self._decode, bucket.for_kernel(kernel)
            calls = transfer.schedule.encodes if encodes else transfer.schedule.decodes
            bound = [make(of_run, kernel, transfer, versions, call) for call in calls]
        if kernel not in bucket.optimizer_readers:
            transfer.calls[key] = bound
        return bound, None if encodes else list(transfer.peers.weights) or None

    @staticmethod
    def _encode(
        bucket: BoundBucket, kernel: int, transfer: BoundTransfer, versions: BufferVersions, call: MessageCall
    ) -> native.Call:
        message = transfer.messages[call.piece][call.buffers[0]]
        if call.piece in transfer.zero_copy:
            return zero_copy_send(bucket, kernel, call.ranges[0], message)
        return fused_call(bucket, kernel, call.ranges, versions, output=message)

    @staticmethod
    def _decode(
        bucket: BoundBucket, kernel: int, transfer: BoundTransfer, versions: BufferVersions, call: MessageCall
    ) -> native.Call:
        messages = [transfer.messages[call.piece][b] for b in call.buffers]
        reference = transfer.decode_references[call.piece]
        return fused_call(bucket, kernel, call.ranges, versions, messages, None, reference, call.own)

    # --- making transfers

    def bound_transfer(self, bucket: BoundBucket, index: int, peers: Peers, version: int) -> BoundTransfer:
        """Return the transfer with these peers, and allocate its exchange buffer and its messages.

        The last MAX_CACHED_JOBS transfers are kept.
        """
        if bucket.memory.on_demand and index not in bucket.memory.encoded:
            for flat in bucket.memory.exchange_buffers[index][version : version + 1]:
                self.allocate(flat.tensor)
        transfers = self._bound[bucket.index, index]
        key = (peers, version)
        if key not in transfers:
            transfers[key] = self._bind(bucket, index, peers, version)
            if len(transfers) > MAX_CACHED_JOBS:
                transfers.popitem(last=False)
        transfers.move_to_end(key)
        if bucket.memory.on_demand:
            for tensor in transfers[key].storage:
                self.allocate(tensor)
        return transfers[key]

    def _bind(self, bucket: BoundBucket, index: int, peers: Peers, version: int) -> BoundTransfer:
        schedule = bucket.bucket.schedule(index, peers, bucket.memory.on_demand)
        if self.hosts is not None:
            schedule = (schedule_without_forwarding if self.broadcast else schedule_of_process)(schedule, self.hosts)
        exchange = bucket.program.transfers[index].exchange
        if exchange.codec is not None or not (schedule.dense_bytes or schedule.pieces):
            return self._bind_messages(bucket, index, peers, version, schedule)
        shared = self._storage(bucket, index, version)
        buffer = bucket.memory.exchange_buffers[index][version].tensor
        return BoundTransfer(schedule, peers, (sum_piece(bucket.index, schedule, buffer),), shared)

    def _bind_messages(
        self, bucket: BoundBucket, index: int, peers: Peers, version: int, schedule: TransferSchedule
    ) -> BoundTransfer:
        zero_copy = zero_copy_pieces(bucket.program, index, bucket.dtype, schedule)
        aliased = aliased_messages(bucket, index, schedule, zero_copy)
        shared = self._storage(bucket, index, version)
        areas, storage = shared.make_areas(schedule.pieces, aliased)
        references = tuple(native.DecodeReferences() for _ in schedule.pieces)
        pieces = []
        messages = []
        for n, piece in enumerate(schedule.pieces):
            transient = None
            if bucket.memory.on_demand:  # it has memory only while its views are made, and later in the exchange queue
                transient = torch.empty(piece.areas[Area.TRANSIENT], dtype=torch.uint8, device=bucket.device)
                areas[n][Area.TRANSIENT] = transient
            messages.append(tuple(buffers_of(piece, areas[n])))
            call = partial(route_kernel_call, bucket, index, version, messages=messages[n])
            pieces.append(runtime_piece(piece, messages[n], call, n in zero_copy, references[n], transient))
            if transient is not None:
                transient.untyped_storage().resize_(0)
        views = tuple(aliased.values())
        return BoundTransfer(
            schedule, peers, tuple(pieces), shared, tuple(messages), references, zero_copy, storage, views
        )

    def _storage(self, bucket: BoundBucket, index: int, version: int) -> MessageStorage:
        """Return the storage of a transfer's messages, which may be the same for all versions."""
        is_own = has_messages_per_version(bucket.program.transfers[index], bucket.bucket.workers)
        key = (bucket.index, index, version if is_own else 0)
        if key not in self._messages:
            self._messages[key] = MessageStorage(bucket.device, bucket.memory.on_demand)
        return self._messages[key]

    def _job(
        self,
        buckets: Sequence[BoundBucket],
        index: int,
        peers: Peers,
        version: int,
        transfers: Sequence[BoundTransfer],
    ) -> native.PersistentExchange:
        key = (tuple([bucket.index for bucket in buckets]), index, peers, version)
        if key not in self._jobs:
            self._jobs[key] = self._engine.make_exchange([piece for transfer in transfers for piece in transfer.pieces])
            if len(self._jobs) > MAX_CACHED_JOBS:
                self._engine.wait_reusable(self._jobs.popitem(last=False)[1])
        self._jobs.move_to_end(key)
        return self._jobs[key]
