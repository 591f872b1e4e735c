"""Binds transfers to memory: their messages and the C++ runtime's jobs are made when first used, and then reused."""

from __future__ import annotations

from collections import OrderedDict, defaultdict
from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass, field

import torch

from relaxc.build import native
from relaxc.kinds import ActionKind, OperandKind
from relaxc.manifest import RESIDUAL, SUM, VALUE, Operand
from relaxc.runtime.exchange.kernel_calls import (
    BoundBucket,
    BufferVersions,
    message_call,
    message_operands,
    reads_optimizer,
    zero_copy_send,
)
from relaxc.runtime.exchange.low_rank import LowRank
from relaxc.schedule.actions import Action, Piece
from relaxc.schedule.peers import Peers
from relaxc.schedule.pieces import Range
from relaxc.schedule.transfers import MessageCall, TransferSchedule

MAX_CACHED_JOBS = 256
"""The capacity of each cache. Random peers among many workers would otherwise fill the memory."""
Key = tuple[int, int, int]
"""The numbers of a bucket, a transfer, and a version of its exchange buffer."""


@dataclass(frozen=True)
class BoundTransfer:
    """One transfer of one bucket with certain peers."""

    schedule: TransferSchedule
    peers: Peers
    pieces: tuple[native.Piece, ...]
    messages: tuple[tuple[torch.Tensor, ...], ...] = ()
    """By piece."""
    decode_references: tuple[native.DecodeReferences, ...] = ()
    """By piece, for a codec that decodes with the receiver's value."""
    zero_copy: frozenset[int] = frozenset()
    """The pieces whose own message is the memory of a weight."""
    low_rank: LowRank | None = None
    """Set for a low-rank exchange. It has no messages, since its factors are all-reduced."""
    calls: dict[Hashable, list[native.Call]] = field(default_factory=dict)
    """Calls of fused kernels that encode or decode the messages."""


@dataclass
class _SharedMessages:
    """The message buffers of a transfer of one bucket. They are used again when the peers change."""

    messages: list[list[torch.Tensor]] = field(default_factory=list)
    """By piece."""
    transfers: OrderedDict[Hashable, BoundTransfer] = field(default_factory=OrderedDict)
    last_job: native.PersistentExchange | None = None
    """The job that used the messages last. It must have ended before they are written again."""


class TransferCache:
    """The transfers that run on one engine."""

    def __init__(self, engine: native.Engine) -> None:
        self._engine = engine
        self._messages: dict[tuple[int, int], _SharedMessages] = defaultdict(_SharedMessages)
        """By bucket and transfer."""
        self._jobs: OrderedDict[Hashable, native.PersistentExchange] = OrderedDict()
        self._active: dict[Key, tuple[native.PersistentExchange | None, BoundTransfer]] = {}
        """For each key, the job and the transfer that were started last."""
        self._newest: dict[int, tuple[BoundTransfer, int]] = {}
        """By bucket, the transfer that was started last, and its iteration."""
        self.predicted_bytes = 0

    # --- synchronous exchanges

    @property
    def any_started(self) -> bool:
        """Whether a synchronous exchange has been started."""
        return bool(self._newest)

    def start(
        self, buckets: Sequence[BoundBucket], number: int, peers: Peers, version: int, t: int
    ) -> native.PersistentExchange:
        """Start transfer `number` of these buckets as one job. Each bucket is sent after `release_bucket`."""
        transfers = [self.bound_transfer(bucket, number, peers, version) for bucket in buckets]
        job = self._job(buckets, number, peers, version, transfers)
        for bucket, transfer in zip(buckets, transfers, strict=True):
            shared = self._messages[bucket.number, number]
            if shared.last_job is not None and shared.last_job is not job:
                self._engine.wait_reusable(shared.last_job)
            shared.last_job = job
            self._active[bucket.number, number, version] = (job, transfer)
            self._newest[bucket.number] = transfer, t
            self.predicted_bytes += transfer.schedule.sent_bytes
        same_job = [(b.number, t.low_rank) for b, t in zip(buckets, transfers, strict=True) if t.low_rank is not None]
        for _, low_rank in same_job:
            low_rank.same_job = same_job
        self._engine.start(job, t, list(peers.weights) or None, deferred=True)
        return job

    def release_bucket(self, job: native.PersistentExchange, bucket: BoundBucket) -> None:
        """Send a bucket, whose messages are encoded."""
        transfer, t = self._newest[bucket.number]
        if transfer.low_rank is not None:
            transfer.low_rank.first_pass(t)
        self._engine.mark_ready(job, bucket.number)

    def wait(self, bucket: BoundBucket, number: int, version: int) -> None:
        """Wait for the result of a transfer. Returns at once if it was never started, as after loading a checkpoint."""
        if (bucket.number, number, version) in self._active:
            job, transfer = self._active[bucket.number, number, version]
            assert job is not None
            self._engine.wait(job, bucket.number)
            if transfer.low_rank is not None and transfer.low_rank.in_flight:
                self._complete_low_rank(job, transfer.low_rank)

    def _complete_low_rank(self, job: native.PersistentExchange, low_rank: LowRank) -> None:
        """Run the second pass of all buckets of the job, so that one is computed while another is sent."""
        for number, other in low_rank.same_job:
            if not other.second_pass_done:
                self._engine.wait(job, number)
                other.second_pass()
                self._engine.start(other.second_job, other.iteration)
        self._engine.wait(low_rank.second_job)
        low_rank.complete()

    # --- asynchronous exchanges

    def use_async(self, bucket: BoundBucket, number: int, job: native.PersistentExchange | None, peers: Peers) -> None:
        """Let fused kernels use the messages of this asynchronous exchange. Its `job`, if any, runs elsewhere."""
        self._active[bucket.number, number, 0] = (job, self.bound_transfer(bucket, number, peers, 0))

    def replace_buffers(self, bucket: BoundBucket, number: int) -> None:
        """Never use the messages of a transfer again, since a failed job may still write to them."""
        self._messages[bucket.number, number] = _SharedMessages()
        self._active.pop((bucket.number, number, 0), None)

    def discard(self) -> None:
        """Wait until nothing is in flight, and forget all results."""
        self._engine.drain()
        self._active.clear()

    # --- calls of fused kernels

    def active(self, bucket: BoundBucket, number: int, version: int) -> BoundTransfer:
        """The transfer as it was started last."""
        return self._active[bucket.number, number, version][1]

    def encodes(
        self, bucket: BoundBucket, kernel: int, transfer: BoundTransfer, versions: BufferVersions
    ) -> list[native.Call]:
        """The calls of a fused kernel that encode the messages of a transfer."""
        return self._calls(bucket, kernel, transfer, versions, transfer.schedule.encodes, self._encode)

    def decodes(
        self, bucket: BoundBucket, kernel: int, transfer: BoundTransfer, versions: BufferVersions
    ) -> list[native.Call]:
        """The calls of a fused kernel that decode the messages of a transfer."""
        return self._calls(bucket, kernel, transfer, versions, transfer.schedule.decodes, self._decode)

    @staticmethod
    def _calls(
        bucket: BoundBucket, kernel: int, transfer: BoundTransfer, versions: BufferVersions,
        calls: Sequence[MessageCall], make: Callable[..., native.Call],
    ) -> list[native.Call]:  # fmt: skip
        key = (kernel, *sorted(versions.items()))
        if key not in transfer.calls or reads_optimizer(bucket, kernel):
            transfer.calls[key] = [make(bucket, kernel, transfer, versions, call) for call in calls]
        return transfer.calls[key]

    @staticmethod
    def _encode(
        bucket: BoundBucket, kernel: int, transfer: BoundTransfer, versions: BufferVersions, call: MessageCall
    ) -> native.Call:
        message = transfer.messages[call.piece][call.buffers[0]]
        if call.piece in transfer.zero_copy:
            return zero_copy_send(bucket, kernel, call.ranges[0], message)
        return message_call(bucket, kernel, call.ranges, versions, (), message)

    @staticmethod
    def _decode(
        bucket: BoundBucket, kernel: int, transfer: BoundTransfer, versions: BufferVersions, call: MessageCall
    ) -> native.Call:
        messages = [transfer.messages[call.piece][b] for b in call.buffers]
        reference = transfer.decode_references[call.piece]
        return message_call(bucket, kernel, call.ranges, versions, messages, None, reference, call.own)

    # --- making transfers

    def bound_transfer(self, bucket: BoundBucket, number: int, peers: Peers, version: int) -> BoundTransfer:
        """A transfer with these peers. The last MAX_CACHED_JOBS of them are kept."""
        transfers = self._messages[bucket.number, number].transfers
        key = (peers, version)
        if key not in transfers:
            transfers[key] = self._bind(bucket, number, peers, version)
            if len(transfers) > MAX_CACHED_JOBS:
                transfers.popitem(last=False)
        transfers.move_to_end(key)
        return transfers[key]

    def _bind(self, bucket: BoundBucket, number: int, peers: Peers, version: int) -> BoundTransfer:
        schedule = bucket.bucket.schedule(number, peers)
        if schedule.dense_bytes and bucket.program.transfers[number].exchange.rank:
            low_rank = LowRank(bucket, number, bucket.bucket.workers)
            return BoundTransfer(schedule, peers, (native.Piece(bucket.number, sums=[low_rank.p]),), low_rank=low_rank)
        if schedule.dense_bytes:
            # The reducer has one job for all iterations, which takes the versions of the buffer in turn.
            versions = [flat.tensor for flat in bucket.memory.exchange_buffers[number]]
            sums = versions if bucket.bucket.holds_gradients else [versions[version]]
            return BoundTransfer(schedule, peers, (native.Piece(bucket.number, sums=sums),))
        shared, pieces, all_messages = self._messages[bucket.number, number], [], []
        references = tuple(native.DecodeReferences() for _ in schedule.pieces)
        zero_copy = _zero_copy_messages(bucket, number, schedule)
        for position, piece in enumerate(schedule.pieces):
            messages = _message_buffers(shared, position, piece.buffers, bucket.device)
            for message in zero_copy.get(position, ()):
                messages[message] = torch.empty(0, dtype=torch.uint8, device=bucket.device)

            def call(action: Action, messages: list[torch.Tensor] = messages) -> native.Call:
                return _route_kernel_call(bucket, number, version, action, messages)

            pieces.append(
                runtime_piece(piece, messages, call, zero_copy=position in zero_copy, references=references[position])
            )
            all_messages.append(tuple(messages))
        return BoundTransfer(schedule, peers, tuple(pieces), tuple(all_messages), references, frozenset(zero_copy))

    def _job(
        self, buckets: Sequence[BoundBucket], number: int, peers: Peers, version: int,
        transfers: Sequence[BoundTransfer],
    ) -> native.PersistentExchange:  # fmt: skip
        key = (tuple(bucket.number for bucket in buckets), number, peers, version)
        if key not in self._jobs:
            self._jobs[key] = self._engine.make_exchange([piece for transfer in transfers for piece in transfer.pieces])
            if len(self._jobs) > MAX_CACHED_JOBS:
                self._engine.wait_reusable(self._jobs.popitem(last=False)[1])
        self._jobs.move_to_end(key)
        return self._jobs[key]


def runtime_piece(
    piece: Piece, buffers: Sequence[torch.Tensor], call: Callable[[Action], native.Call | None], *,
    zero_copy: bool = False, references: native.DecodeReferences | None = None,
) -> native.Piece:  # fmt: skip
    """Make the runtime's Piece of `piece`, whose messages are `buffers`.

    `call` makes the runtime's Call of an action that runs a kernel. `zero_copy` says that a message is the memory
    of a weight, which changes once the exchange completes. `references` are the runtime's DecodeReferences of the
    kernels that decode the messages after the exchange.
    """

    def bind(action: Action) -> native.Action:
        return native.Action(
            action.kind, call=None if action.kernel is None else call(action), buffer=action.buffer, peer=action.peer,
            tag=action.tag, checks=list(action.resent), block=action.block,
            references=references if action.kind == ActionKind.SET_DECODE_REFERENCES else None,
        )  # fmt: skip

    phases = [[bind(action) for action in phase] for phase in piece.phases]
    return native.Piece(piece.bucket, buffers=list(buffers), phases=phases, zero_copy=zero_copy)


def _zero_copy_messages(bucket: BoundBucket, number: int, schedule: TransferSchedule) -> dict[int, tuple[int, ...]]:
    """By piece, the messages that need no memory: they are the memory of one weight, which is sent as it is."""
    encoders = [f for f in bucket.program.fused_kernels if f.encodes == number]
    if not encoders or not all(f.sends_weight_in_place for f in encoders) or bucket.dtype not in ("f32", "f64"):
        return {}
    return {call.piece: call.buffers for call in schedule.encodes if len(call.ranges) == 1}


def _message_buffers(
    shared: _SharedMessages, piece: int, sizes: Sequence[int], device: torch.device
) -> list[torch.Tensor]:
    """Messages with these sizes in bytes. Existing ones of the same position and size are used again."""
    while len(shared.messages) <= piece:
        shared.messages.append([])
    existing = shared.messages[piece]
    messages = []
    for position, size in enumerate(sizes):
        if position == len(existing):
            existing.append(torch.zeros(size, dtype=torch.uint8, device=device))
        fits = existing[position].numel() == size
        messages.append(existing[position] if fits else torch.zeros(size, dtype=torch.uint8, device=device))
    return messages


def _route_kernel_call(
    bucket: BoundBucket, number: int, version: int, action: Action, messages: Sequence[torch.Tensor]
) -> native.Call:
    """The call of a kernel that belongs to the route, and that the exchange thread runs between messages."""
    exchange, kernel = bucket.program.transfers[number].exchange, action.kernel
    assert kernel is not None
    plan = bucket.kernel(exchange.kernels, kernel.name)
    residual = bucket.memory.residuals[number]
    inputs = [messages[i] for i in action.inputs]
    sums = message_operands(inputs.pop(), action.ranges, bucket.dtype) if kernel.reads_sum else {}

    def bind(operand: Operand, range: Range) -> native.Operand:
        if operand == SUM:
            return sums[range]
        if operand.kind == OperandKind.CODEC:
            return bucket.codec_state_operand(operand.name, number, range)
        if operand == RESIDUAL and kernel.owner:
            return bucket.buffer_operand(residual.owner, range.parameter, range.first)
        if operand == RESIDUAL:
            position = residual.worker.position(range.parameter, range.first)
            return native.Operand("residual", residual.worker.tensor, position)
        assert operand == VALUE, f"a route's kernel has no operand {operand}"
        if bucket.bucket.holds_gradients:  # the reducer provides its address in each iteration
            return native.Operand("value")
        return bucket.buffer_operand(bucket.memory.exchange_buffers[number][version], range.parameter, range.first)

    segments = bucket.segments(plan, action.ranges, bind)
    output = messages[action.buffer] if action.buffer >= 0 else None
    label = f"relaxc::{kernel.label}/bucket{bucket.number}"
    call = bucket.engine.call(plan.symbol, label, segments, inputs, output, exchange.encoding_id, kernel.owner)
    bucket.add_measurement(call, plan, number, action.ranges, bind, output)
    return call
