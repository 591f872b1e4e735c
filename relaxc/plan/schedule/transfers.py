"""The schedule of a transfer for one bucket, a number of workers and one rank: its actions, and the memory of messages.

Fused kernels of a program may encode or decode the messages. The route's own kernels are then left out, and `encodes`
and `decodes` tell how to call the fused kernel instead.

The *actions* of a piece are the operations of a route with their buffers, byte counts and tags. A route runs a kernel
for each chunk. Here the messages of all chunks follow one another in memory, so a phase calls each kernel once, and
copies once to the CPU and once back. Only the transport gets the messages one by one.

A device may allocate messages on demand. A message is *transient* if only the exchange queue uses it. One piece at a
time has its transient messages on the device (runtime/engine/piece_memory.cpp). The other messages are encoded or
decoded by the training thread, and have memory from the start of their exchange until its result is applied.
"""

from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, field, replace
from enum import IntEnum
from itertools import accumulate, pairwise

from msgspec import structs

from relaxc.plan.enums import ActionKind, Endpoint, Shape
from relaxc.plan.extents import resized
from relaxc.plan.manifest import FusedKernelPlan, ProgramPlan, TransferPlan
from relaxc.plan.message_layout import Layout
from relaxc.plan.parameters import ITEM_BYTES, Parameter
from relaxc.plan.routes import (
    DEFAULT_ROUTE,
    RESEND_TAG,
    Kernel,
    Message,
    Phase,
    Receive,
    Run,
    Send,
    kernels_of,
    other_ranks,
    replaced_kernels,
)
from relaxc.plan.schedule.routes import Chunk, Range, chunk_bytes, is_gathered, max_peers, phases_of, pieces_of

ALIGNMENT = 64
"""The messages of a kernel begin at a multiple of this many bytes, since kernels read whole vectors where they can."""

SAMPLE_ELEMENTS = 1 << 20
"""The size of the tensor with which `stays_encoded` compares encoded and decoded bytes."""
LARGEST_DECODED = 1 << 22
"""A result with more elements in one bucket is decoded and applied piece by piece, which needs less memory."""


class Area(IntEnum):
    """The parts of a piece's memory. They differ in how long they are needed."""

    ENCODED = 0
    """The messages that the training thread encodes. They are the same for all peers."""
    DECODED = 1
    """The other messages that the training thread decodes."""
    TRANSIENT = 2
    """The messages that only the exchange queue uses."""
    HOST = 3
    """The messages that no kernel uses. They are in CPU memory, even if the model is on a device."""


@dataclass(frozen=True, slots=True)
class Action:
    """One action of the exchange queue. Buffers are numbered within the piece; -1 stands for none."""

    kind: ActionKind
    kernel: Kernel | None = None
    ranges: tuple[Range, ...] = ()
    inputs: tuple[int, ...] = ()
    buffer: int = -1
    peer: int = -1
    tag: int = 0
    resent: tuple[int, ...] = ()
    """For each input, the buffer that lists its failed blocks."""
    block: int = 0
    """The elements of a block; 0 where each range is one block."""
    own: int = -1
    """The position of this worker's own message among the inputs."""


@dataclass(frozen=True, slots=True)
class Piece:
    bucket: int
    buffers: tuple[int, ...]
    """The size of each buffer in bytes."""
    phases: tuple[tuple[Action, ...], ...]
    places: tuple[tuple[Area, int], ...]
    """The area and the offset of each buffer. A buffer may have several adjacent messages, so buffers overlap."""
    size: int
    """The bytes of the piece's encoded elements. The number is the same on all workers."""
    first_tag: int
    """No other piece of the same exchange has this tag."""

    @property
    def areas(self) -> list[int]:
        """The bytes of each area."""
        ends = [0] * len(Area)
        for (area, offset), size in zip(self.places, self.buffers, strict=True):
            ends[area] = max(ends[area], offset + size)
        return ends

    @property
    def sent(self) -> int:
        """The bytes that this worker sends."""
        return sum(self.buffers[a.buffer] for phase in self.phases for a in phase if a.kind == ActionKind.SEND)


@dataclass(frozen=True, slots=True)
class Chunks:
    """The chunks of a piece, with the codec's layout."""

    chunks: Sequence[Chunk]
    layout: Layout
    real_bytes: int
    """The size of an element in the type of the arithmetic."""

    def blocks(self) -> list[int]:
        """The number of blocks in each chunk."""
        return [sum(-(-r.elements // self.layout.block_of(r.elements)) for r in chunk) for chunk in self.chunks]

    def bytes(self) -> list[int]:
        """The bytes of each encoded chunk."""
        return [chunk_bytes(chunk, self.layout, self.real_bytes) for chunk in self.chunks]


def bind(
    phases: Sequence[Phase],
    kernels: Sequence[Kernel],
    chunks: Chunks,
    rank: int,
    first_tag: int,
    bucket: int,
    external: Collection[str] = (),
    reuses: bool = False,
) -> tuple[Piece, tuple[Action, ...]]:
    """Turn the phases of a route into the actions of a piece, for this rank.

    Kernels named in `external` are run by fused kernels of a program. Their actions are not part of the piece and are
    returned separately. Where they need decode references, an action "set_decode_references" takes their place.

    With `reuses`, rank 0 receives the mean of chunk 1 into the memory from which it has sent chunk 1 to rank 1. This is
    safe on the route `all`, since rank 1 sends the mean only after it has received the whole chunk.

    Operations on empty chunks are left out on all workers alike. Their phases stay, because the exchange queue relies
    on an equal number of phases on all workers.
    """
    sizes = chunks.bytes()
    binding = _Binding({k.name: k for k in kernels}, chunks, sizes, rank, first_tag, external, reuses)
    calls = binding.calls_by_phase(phases)
    every_call = [call for of_phase in calls for call in of_phase]
    binding.place_messages(every_call)
    actions = tuple(tuple(binding.actions(*pair)) for pair in zip(phases, calls, strict=True))
    outside = tuple(binding.run(call) for call in every_call if call[0].kernel in external)
    places = tuple((area, offset) for area, offset, _ in binding.buffers)
    buffers = tuple(size for *_, size in binding.buffers)
    return Piece(bucket, buffers, actions, places, sum(sizes), first_tag), outside


DIRECT_SUM_TAGS = 2


def direct_sum_piece(elements: int, item_bytes: int, workers: int, rank: int, tag: int, bucket: int) -> Piece:
    """Return a piece that sums uncompressed values like the route `all`, and so waits for the latency only twice.

    With 3 workers and 6 elements, rank 1 receives elements 2 and 3 from ranks 0 and 2, adds them to its own in rank
    order, and sends the sums back. The values are added on the CPU. Buffer w is the chunk of rank w, and buffer
    `workers` has all chunks. The further buffers receive the contributions to this worker's chunk.
    """
    if workers == 2 and elements:
        return _sum_of_two(elements * item_bytes, rank, tag, bucket)
    borders = [elements * worker // workers * item_bytes for worker in range(workers + 1)]
    sizes = [borders[worker + 1] - borders[worker] for worker in range(workers)]
    owners = [peer for peer in other_ranks(rank, workers) if sizes[peer]]
    peers = other_ranks(rank, workers) if sizes[rank] else []
    received = {peer: buffer for buffer, peer in enumerate(peers, workers + 1)}
    parts = tuple(received.get(worker, rank) for worker in range(workers))
    scatter = [Action(ActionKind.SEND, buffer=owner, peer=owner, tag=tag) for owner in owners]
    reduce = [Action(ActionKind.RECEIVE, buffer=received[peer], peer=peer, tag=tag) for peer in peers]
    if peers:
        reduce.append(Action(ActionKind.ADD, inputs=parts, buffer=rank))
    reduce += [Action(ActionKind.SEND, buffer=rank, peer=peer, tag=tag + 1) for peer in peers]
    gather = [Action(ActionKind.RECEIVE, buffer=owner, peer=owner, tag=tag + 1) for owner in owners]
    read, write = (Action(kind, buffer=workers) for kind in (ActionKind.READ_SUM, ActionKind.WRITE_SUM))
    whole = [borders[-1], *[sizes[rank]] * len(peers)]
    places = tuple((Area.HOST, offset) for offset in (*borders[:-1], 0, *accumulate(whole[:-1])))
    phases = (read, *scatter), tuple(reduce), (*gather, write)
    return Piece(bucket, (*sizes, *whole), phases, places, borders[-1], tag)


def _sum_of_two(size: int, rank: int, tag: int, bucket: int) -> Piece:
    """Return a direct sum on the route `gather`, which waits for the latency once. Buffer w has the values of rank w.

    The sum replaces the peer's values, since the own values may still be in flight. It is written in a phase of its
    own, so that the leader of a host can forward it first (hosts_as_workers.py).
    """
    peer = 1 - rank
    send = Action(ActionKind.READ_SUM, buffer=rank), Action(ActionKind.SEND, buffer=rank, peer=peer, tag=tag)
    receive = Action(ActionKind.RECEIVE, buffer=peer, peer=peer, tag=tag)
    add = Action(ActionKind.ADD, inputs=(0, 1), buffer=peer)
    write = Action(ActionKind.WRITE_SUM, buffer=peer)
    return Piece(bucket, (size, size), (send, (receive, add), (write,)), ((Area.HOST, 0), (Area.HOST, size)), size, tag)


_Key = tuple[int, Message]
"""A message, with the rank that made it."""
_Call = Sequence[Run]
"""The runs of one kernel on several chunks, which become one call."""


def _inputs(call: _Call) -> list[tuple[_Key, ...]]:
    """For each input of the kernel, its messages in the order of the runs."""
    return list(zip(*(run.inputs for run in call), strict=True))


@dataclass
class _Binding:
    kernels: dict[str, Kernel]
    chunks: Chunks
    bytes: Sequence[int]
    """The bytes of each encoded chunk."""
    rank: int
    first_tag: int
    external: Collection[str]
    reuses: bool
    places: dict[_Key, tuple[Area, int]] = field(default_factory=dict)
    ends: list[int] = field(default_factory=lambda: [0] * len(Area))
    buffers: dict[tuple[Area, int, int], int] = field(default_factory=dict)
    """The index of each buffer, by its area, its offset and its bytes."""
    encoded_outside: set[_Key] = field(default_factory=set)

    def calls_by_phase(self, phases: Sequence[Phase]) -> list[list[_Call]]:
        """Group the runs by their kernel. All results are decoded in the last phase, and checks are not grouped."""
        calls: list[dict[object, list[Run]]] = [{} for _ in phases]
        for index, phase in enumerate(phases):
            runs = [o for o in phase if isinstance(o, Run) and self.bytes[o.chunk]]
            for run in runs:
                kernel = self.kernels[run.kernel]
                calls[-1 if kernel.decodes else index].setdefault(run if kernel.checks else kernel, []).append(run)
        return [list(of_phase.values()) for of_phase in calls]

    def _outputs(self, call: _Call) -> tuple[_Key, ...]:
        return tuple((self.rank, run.output) for run in call if run.output is not None)

    # --- memory

    def place_messages(self, calls: Sequence[_Call]) -> None:
        """Place the messages so that each input and each output of a call is contiguous.

        Two sequences of messages are disjoint, or one contains the other. So the longest sequences are placed first.
        The exception is `reuses`. Rank 0 of 3 then places [mean 0, chunk 1, chunk 2, chunk 0]: it encodes into the
        last three messages, and later decodes the first three, which then hold the means.
        """
        wanted: list[tuple[Area, tuple[_Key, ...]]] = []
        for call in calls:
            is_external = call[0].kernel in self.external
            wanted += [(Area.DECODED if is_external else Area.TRANSIENT, keys) for keys in _inputs(call)]
            if call[0].output is not None:
                wanted.append((Area.ENCODED if is_external else Area.TRANSIENT, self._outputs(call)))
            if is_external:
                self.encoded_outside.update(self._outputs(call))
        if self.reuses:
            first_area, contributions = wanted[0]
            last_area, results = wanted[-1]
            self._place(min(first_area, last_area), (*results, *contributions))
        for area, keys in sorted(wanted, key=lambda each: (each[0], -len(each[1]))):
            self._place(area, keys)

    def _place(self, area: Area, keys: Sequence[_Key]) -> None:
        if new := [key for key in dict.fromkeys(map(self._holder, keys)) if key not in self.places]:
            self.ends[area] = aligned(self.ends[area])
        for key in new:
            self.places[key] = area, self.ends[area]
            self.ends[area] += self._bytes_of(key[1])

    def _holder(self, key: _Key) -> _Key:
        """Return the message whose memory this message reuses, or else the message itself."""
        sender, message = key
        is_received_result = sender != self.rank and message.stage == 1
        return (self.rank, Message(0, message.chunk)) if self.reuses and is_received_result else key

    def _bytes_of(self, message: Message) -> int:
        return (self.chunks.blocks() if message.kind == "check" else self.bytes)[message.chunk]

    def _span(self, keys: Sequence[_Key]) -> tuple[Area, int, int]:
        """The area, the offset and the bytes of adjacent messages. A message that no kernel uses is placed now."""
        self._place(Area.TRANSIENT, keys)
        area, first = self.places[self._holder(keys[0])]
        size = sum(self._bytes_of(message) for _, message in keys)
        assert self.places[self._holder(keys[-1])] == (area, first + size - self._bytes_of(keys[-1][1]))
        return area, first, size

    def _index(self, span: tuple[Area, int, int]) -> int:
        return self.buffers.setdefault(span, len(self.buffers))

    def buffer(self, *keys: _Key) -> int:
        """The buffer of adjacent messages. It is added to the piece when it is first used."""
        return self._index(self._span(keys))

    # --- actions

    def actions(self, phase: Phase, calls: Sequence[_Call]) -> Iterator[Action]:
        """Receive, copy to the device, run the kernels, copy to the CPU, and send."""
        messages = [o for o in phase if not isinstance(o, Run) and self.bytes[o.message.chunk]]
        yield from (self._message_action(o) for o in messages if isinstance(o, Receive))
        made = {self._outputs(call) for call in calls}
        read = [keys for call in calls for keys in _inputs(call)]
        arrived = [self._span(keys) for keys in read if keys not in made and keys[0] not in self.encoded_outside]
        yield from (Action(ActionKind.TO_DEVICE, buffer=self._index(span)) for span in _joined(arrived))
        yield from filter(None, map(self._internal_part, calls))
        for call in calls:  # a check copies its own result, which the CPU needs at once
            keys = self._outputs(call)
            if keys and keys not in read and not self.kernels[call[0].kernel].checks:
                yield Action(ActionKind.TO_HOST, buffer=self.buffer(*keys))
        yield from (self._message_action(o) for o in messages if isinstance(o, Send))

    def failed_blocks(self, resent: tuple[int, Message] | None) -> int:
        """The buffer that lists the blocks which this message sends again."""
        if resent is None:
            return -1
        sender, message = resent
        return self.buffer((message.stage, Message(sender, message.chunk, "check")))

    def _message_action(self, operation: Send | Receive) -> Action:
        message = operation.message
        peer = operation.peer
        tag = self.first_tag + operation.tag
        key = (operation.sender, message)
        is_send = isinstance(operation, Send)
        if message.kind != "values":
            kind = ActionKind.SEND if is_send else ActionKind.RECEIVE
            return Action(kind, buffer=self.buffer(key), peer=peer, tag=tag)
        if not is_send:
            return Action(ActionKind.RECEIVE_RESENT, buffer=self.failed_blocks(key), peer=peer)
        return Action(
            ActionKind.RESEND,
            self.kernels["check"],
            self.chunks.chunks[message.chunk],
            buffer=self.failed_blocks(key),
            peer=peer,
            tag=tag,
            block=self.block,
        )

    def run(self, call: _Call) -> Action:
        first = call[0]
        kernel = self.kernels[call[0].kernel]
        inputs = tuple(self.buffer(*keys) for keys in _inputs(call))
        output = -1 if first.output is None else self.buffer(*self._outputs(call))
        own = next((n for n, (sender, _) in enumerate(first.inputs) if sender == self.rank), -1)
        ranges = tuple(r for run in call for r in self.chunks.chunks[run.chunk])
        action = Action(ActionKind.RUN, kernel, ranges, inputs, output, own=own)
        if kernel.checks:
            peer = first.inputs[0][0]
            tag = self.first_tag + RESEND_TAG
            return replace(action, kind=ActionKind.CHECK, peer=peer, tag=tag, block=self.block)
        resent = tuple(map(self.failed_blocks, first.resent))
        return replace(action, resent=resent, block=self.block) if resent else action

    def _internal_part(self, call: _Call) -> Action | None:
        """The action that the exchange queue runs for a call. For a fused kernel it only sets decode references."""
        action = self.run(call)
        if call[0].kernel not in self.external:
            return action
        if all(buffer < 0 for buffer in action.resent):
            return None
        check = self.kernels["check"]
        return Action(ActionKind.SET_DECODE_REFERENCES, check, action.ranges, resent=action.resent, block=self.block)

    @property
    def block(self) -> int:
        layout = self.chunks.layout
        return layout.block if layout.unit == "block" else 0


def aligned(offset: int) -> int:
    return -(-offset // ALIGNMENT) * ALIGNMENT


def _joined(spans: Sequence[tuple[Area, int, int]]) -> list[tuple[Area, int, int]]:
    """Join the spans between which there is only padding."""
    joined: list[tuple[Area, int, int]] = []
    for area, first, size in sorted(spans):
        if joined and joined[-1][0] == area and first <= aligned(sum(joined[-1][1:])):
            joined[-1] = area, joined[-1][1], first + size - joined[-1][1]
        else:
            joined.append((area, first, size))
    return joined


@dataclass(frozen=True, slots=True)
class MessageCall:
    """A call of a fused kernel that encodes or decodes messages."""

    piece: int
    ranges: Chunk
    buffers: tuple[int, ...]
    """The buffer of the message to encode, or the buffers of the messages to decode, in order."""
    own: int = -1
    """The position of this worker's own message among the messages to decode; -1 for none."""


@dataclass(frozen=True, slots=True)
class TransferSchedule:
    pieces: tuple[Piece, ...]
    encodes: tuple[MessageCall, ...]
    decodes: tuple[MessageCall, ...]
    dense_bytes: int
    """The bytes of the all-reduce of an uncompressed exchange, which has no pieces. A direct sum has pieces instead."""
    sent_bytes: int
    """The bytes that leave this worker each time. An all-reduce sends 2 (n - 1) / n of its buffer."""
    next_tag: int
    """The first tag for the next transfer. An all-reduce uses a single tag, `next_tag - 1`."""


def schedule_transfer(
    transfer: TransferPlan,
    members: Sequence[Parameter],
    bucket: int,
    workers: int,
    rank: int,
    piece_bytes: int,
    *,
    targets: Sequence[int] = (),
    sources: Sequence[int] = (),
    first_tag: int = 0,
    avoids_rings: bool = False,
) -> TransferSchedule:
    """Schedule the exchange of a bucket with the parameters `members`, which have the same dtype.

    For an exchange with neighbours, `targets` are the ranks to send to and `sources` the ranks to receive from. They
    may include this rank. With `avoids_rings`, an uncompressed exchange is a direct sum and not an all-reduce.
    """
    exchange = transfer.exchange
    members = members_of(transfer, members)
    if exchange.codec is None:
        item_bytes = ITEM_BYTES[members[0].dtype] if transfer.is_gradient_exchange else members[0].real_bytes
        elements = sum(p.elements for p in members)
        return schedule_sum(elements, item_bytes, workers, rank, first_tag, bucket, avoids_rings)
    layout = exchange.codec.layout
    real_bytes = members[0].real_bytes
    phases, tags = phases_of(exchange, workers, rank, targets, sources)
    has_check = exchange.codec.has_decode_check
    kernels = kernels_of(exchange.kind, exchange.route, exchange.feedback, exchange.encoded, has_check)
    external = replaced_kernels(transfer.sends_from, transfer.receives_into)
    reuses = exchange.route == DEFAULT_ROUTE and not is_gathered(exchange)
    bound = [
        bind(phases, kernels, Chunks(chunks, layout, real_bytes), rank, first_tag + i * tags, bucket, external, reuses)
        for i, chunks in enumerate(pieces_of(exchange, members, workers, piece_bytes))
    ]
    pieces = tuple(piece for piece, _ in bound)
    calls = [(index, action) for index, (_, actions) in enumerate(bound) for action in actions]
    return TransferSchedule(
        pieces,
        tuple(_message_call(index, action) for index, action in calls if action.buffer >= 0),
        tuple(_message_call(index, action) for index, action in calls if action.buffer < 0),
        0,
        sum(piece.sent for piece in pieces),
        first_tag + tags * len(pieces),
    )


def schedule_sum(
    elements: int, item_bytes: int, workers: int, rank: int, first_tag: int, bucket: int, avoids_rings: bool
) -> TransferSchedule:
    """Schedule a sum of uncompressed values. The last arguments are as for `schedule_transfer`."""
    size = item_bytes * elements
    sent = 2 * (workers - 1) * size // workers
    if not (avoids_rings and workers > 1 and size > 0):
        return TransferSchedule((), (), (), size, sent, first_tag + 1)
    direct = direct_sum_piece(elements, item_bytes, workers, rank, first_tag, bucket)
    return TransferSchedule((direct,), (), (), 0, sent, first_tag + DIRECT_SUM_TAGS)


def members_of(transfer: TransferPlan, members: Sequence[Parameter]) -> Sequence[Parameter]:
    """The value that is exchanged for each parameter: the tensor, or a single scalar."""
    is_scalar = transfer.shape == Shape.PARAMETER_SCALAR
    return [replace(p, shape=(), unsharded_shape=None) if is_scalar else resized(p, transfer.extent) for p in members]


def _message_call(piece: int, action: Action) -> MessageCall:
    return MessageCall(piece, action.ranges, (action.buffer,) if action.buffer >= 0 else action.inputs, action.own)


def stays_encoded(transfer: TransferPlan, workers: int) -> bool:
    """Return whether the delayed result of a transfer is kept in its messages, and decoded only when it is applied.

    The messages must be smaller than the result, and their decoding must not depend on values that change meanwhile.
    """
    exchange = transfer.exchange
    codec = transfer.exchange.codec
    if codec is None or codec.has_decode_reference or codec.states:
        return False
    if transfer.after < 0 or transfer.sends_from != Endpoint.MESSAGE:
        return False
    messages = max_peers(exchange, workers) + 1 if is_gathered(exchange) else 1
    return messages * codec.layout.bytes_of(SAMPLE_ELEMENTS, 4) < 4 * SAMPLE_ELEMENTS


def has_messages_per_version(transfer: TransferPlan, workers: int) -> bool:
    """Return whether each delayed result in flight has its own messages, which is the case if that costs little memory.

    Otherwise the training thread waits for the end of the last exchange before it starts the next one.
    """
    is_all_reduce = transfer.exchange.codec is None
    return is_all_reduce or stays_encoded(transfer, workers)


def reads_by_chunk(kernel: FusedKernelPlan, results: int, members: Sequence[Parameter]) -> bool:
    """Return whether a kernel runs on one decoded chunk at a time. `results` counts its encoded inputs."""
    is_elementwise = kernel.transfer is None and not kernel.writes_scalars and kernel.matrix is None
    return is_elementwise and results == 1 and sum(p.elements for p in members) > LARGEST_DECODED


def with_encoded_result(transfer: TransferPlan, workers: int) -> TransferPlan:
    """Return the transfer to schedule. If its result stays encoded, the exchange queue neither encodes nor decodes."""
    if not stays_encoded(transfer, workers):
        return transfer
    return structs.replace(transfer, sends_from=Endpoint.MESSAGE, receives_into=Endpoint.MESSAGE)


def _encoders(program: ProgramPlan, index: int) -> list[FusedKernelPlan]:
    """Return the kernels that encode a transfer, or none if its route writes results over the encoded messages."""
    encoders = [kernel for kernel in program.fused_kernels if kernel.encodes == index]
    return encoders if is_gathered(program.transfers[index].exchange) else []


def zero_copy_pieces(program: ProgramPlan, index: int, dtype: str, schedule: TransferSchedule) -> frozenset[int]:
    """Return the pieces in which this worker sends the memory of a weight as it is, without a buffer."""
    encoders = _encoders(program, index)
    if not encoders or not all(f.sends_weight_in_place for f in encoders) or dtype not in ("f32", "f64"):
        return frozenset()
    return frozenset(call.piece for call in schedule.encodes if len(call.ranges) == 1)


def messages_in_saved_value(
    program: ProgramPlan, index: int, members: Sequence[Parameter], schedule: TransferSchedule
) -> dict[int, tuple[int, slice]]:
    """Find this worker's messages that are views of a saved value. Return (saved value, slice) for each such piece."""
    saved = {kernel.sends_saved for kernel in _encoders(program, index)}
    if len(saved) != 1 or (value := saved.pop()) is None:
        return {}
    offsets = dict(zip((p.index for p in members), accumulate((p.elements for p in members), initial=0), strict=False))
    shared = {}
    for call in schedule.encodes:
        spans = [(first := offsets[r.parameter] + r.first, first + r.elements) for r in call.ranges]
        if all(earlier[1] == later[0] for earlier, later in pairwise(spans)):
            shared[call.piece] = value, slice(spans[0][0], spans[-1][1])
    return shared
