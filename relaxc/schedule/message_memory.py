"""Decides how long each message has memory, on a device that allocates messages on demand.

A message is *transient* if only the exchange queue uses it. It has memory from shortly before its piece enters the
pipeline until shortly after the piece has left (runtime/engine/piece_memory.cpp). The other messages are encoded or
decoded by the training thread, and have memory from the start of their exchange until its result is applied.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import replace
from itertools import accumulate, pairwise

from msgspec import structs

from relaxc.kinds import ActionKind, Endpoint
from relaxc.manifest import FusedKernelPlan, ProgramPlan, TransferPlan
from relaxc.protocol.collectives.routes import DEFAULT_ROUTE, GATHER
from relaxc.protocol.parameters import Parameter
from relaxc.schedule.actions import Piece
from relaxc.schedule.routes import is_gathered, max_peers
from relaxc.schedule.transfers import MessageCall, TransferSchedule

SAMPLE_ELEMENTS = 1 << 20
"""The size of the tensor with which `stays_encoded` compares encoded and decoded bytes."""
LARGEST_DECODED = 1 << 22
"""A result with more elements in one bucket is decoded chunk by chunk, which takes more launches."""


def stays_encoded(transfer: TransferPlan, workers: int) -> bool:
    """Return whether the delayed result of a transfer is kept in its messages, and decoded only when it is applied.

    The messages must be smaller than the result, and their decoding must not depend on values that change meanwhile.
    """
    exchange, codec = transfer.exchange, transfer.exchange.codec
    if codec is None or codec.has_decode_reference or codec.states:
        return False
    if transfer.is_gradient_exchange:
        waits = transfer.delay > 0 and exchange.route in (DEFAULT_ROUTE, GATHER)
    else:
        waits = transfer.after >= 0 and transfer.sends_from == Endpoint.MESSAGE
    if not waits:
        return False
    messages = max_peers(exchange, workers) + 1 if is_gathered(exchange) else 1
    return messages * codec.layout.bytes_of(SAMPLE_ELEMENTS, 4) < 4 * SAMPLE_ELEMENTS


def reads_by_chunk(kernel: FusedKernelPlan, results: int, members: Sequence[Parameter]) -> bool:
    """Return whether a kernel runs on one decoded chunk at a time. `results` counts its encoded inputs."""
    is_elementwise = kernel.transfer is None and not kernel.writes_scalars
    return is_elementwise and results == 1 and sum(p.elements for p in members) > LARGEST_DECODED


def with_encoded_result(transfer: TransferPlan, workers: int) -> TransferPlan:
    """Return the transfer to schedule. If its result stays encoded, the exchange queue neither encodes nor decodes."""
    if not stays_encoded(transfer, workers):
        return transfer
    return structs.replace(transfer, sends_from=Endpoint.MESSAGE, receives_into=Endpoint.MESSAGE)


def compact_schedule(transfer: TransferPlan, schedule: TransferSchedule) -> TransferSchedule:
    """Return a schedule that sends the same messages with less memory.

    Its transient messages are marked. Where possible, a result is received into the buffer of a sent contribution.
    """
    if not is_gathered(transfer.exchange) and schedule.encodes and schedule.decodes:
        schedule = _reuse_contributions(schedule)
    kept = messages_of((*schedule.encodes, *schedule.decodes))
    pieces = (
        replace(piece, transient=tuple(b for b, size in enumerate(piece.buffers) if size and (n, b) not in kept))
        for n, piece in enumerate(schedule.pieces)
    )
    return replace(schedule, pieces=tuple(pieces))


def messages_of(calls: Iterable[MessageCall]) -> set[tuple[int, int]]:
    """Return the numbers of the piece and the buffer of each message of these calls."""
    return {(call.piece, buffer) for call in calls for buffer in call.buffers}


def zero_copy_pieces(program: ProgramPlan, number: int, dtype: str, schedule: TransferSchedule) -> frozenset[int]:
    """Return the pieces in which this worker sends the memory of a weight as it is, without a buffer."""
    encoders = [f for f in program.fused_kernels if f.encodes == number]
    if not encoders or not all(f.sends_weight_in_place for f in encoders) or dtype not in ("f32", "f64"):
        return frozenset()
    return frozenset(call.piece for call in schedule.encodes if len(call.ranges) == 1)


def messages_in_saved_value(
    program: ProgramPlan, number: int, members: Sequence[Parameter], schedule: TransferSchedule
) -> dict[tuple[int, int], tuple[int, slice]]:
    """Find the messages of this worker that are views of a saved value.

    Returns a mapping from the piece and the buffer of such a message to the saved value's number and a slice of it.
    """
    saved = {kernel.sends_saved for kernel in program.fused_kernels if kernel.encodes == number}
    if len(saved) != 1 or (value := saved.pop()) is None:
        return {}
    offsets = dict(zip((p.number for p in members), accumulate((p.elements for p in members), initial=0), strict=False))
    shared = {}
    for call in schedule.encodes:
        spans = [(first := offsets[r.parameter] + r.first, first + r.elements) for r in call.ranges]
        if all(earlier[1] == later[0] for earlier, later in pairwise(spans)):
            shared[call.piece, call.buffers[0]] = value, slice(spans[0][0], spans[-1][1])
    return shared


def transient_pieces(piece: Piece) -> int:
    """Return how many pieces like this one have their transient messages at the same time, in a pipeline of depth 1.

    One piece is in each phase, three more have posted their receives, and two finished pieces may still be sending.
    """
    return len(piece.phases) + 5


def _reuse_contributions(schedule: TransferSchedule) -> TransferSchedule:
    """Receive the result of each chunk into the buffer from which this worker has sent its contribution.

    This is safe on the route `all`, since an owner sends the result only after it has received the whole contribution.
    """
    reused = [_contribution_of_result(piece) for piece in schedule.pieces]
    decodes = (replace(c, buffers=tuple(reused[c.piece].get(b, b) for b in c.buffers)) for c in schedule.decodes)
    return replace(schedule, pieces=tuple(map(_renumbered, schedule.pieces, reused)), decodes=tuple(decodes))


def _contribution_of_result(piece: Piece) -> dict[int, int]:
    """Map the buffer of each received result to the buffer that was sent to the same owner."""
    sent = {action.peer: action.buffer for action in piece.phases[0] if action.kind == ActionKind.SEND}
    return {action.buffer: sent[action.peer] for action in piece.phases[-1] if action.kind == ActionKind.RECEIVE}


def _renumbered(piece: Piece, reused: dict[int, int]) -> Piece:
    """Replace the buffers of the last phase as `reused` says. A replaced buffer keeps its number, and gets size 0."""
    last = tuple(replace(action, buffer=reused.get(action.buffer, action.buffer)) for action in piece.phases[-1])
    sizes = tuple(0 if buffer in reused else size for buffer, size in enumerate(piece.buffers))
    return replace(piece, buffers=sizes, phases=(*piece.phases[:-1], last))
