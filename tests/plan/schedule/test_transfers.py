"""Schedules of program exchanges: messages, calls of fused kernels, and bytes."""

from collections import Counter
from collections.abc import Callable

import manual_plans as by_hand
import pytest

from relaxc.plan.manifest import TransferPlan
from relaxc.plan.parameters import Parameter
from relaxc.plan.schedule.routes import Range
from relaxc.plan.schedule.transfers import Piece, TransferSchedule, schedule_transfer

MEMBERS = [Parameter(2, "c", (1100,), "f32"), Parameter(1, "b", (3,), "f32"), Parameter(0, "a", (0,), "f32")]
PIECE_BYTES = 600
MEAN = by_hand.exchange(codec=by_hand.MINMAX)
CODED = by_hand.exchange(codec=by_hand.MINMAX, encoded=True)
MIX = by_hand.exchange("mix", by_hand.MINMAX)


def ring(workers: int, rank: int) -> list[int]:
    return sorted({(rank - 1) % workers, (rank + 1) % workers})


def world(
    transfer: TransferPlan, workers: int, neighbours: Callable[[int, int], list[int]] = ring
) -> list[TransferSchedule]:
    return [
        schedule_transfer(
            transfer, MEMBERS, 4, workers, rank, PIECE_BYTES,
            targets=neighbours(workers, rank), sources=neighbours(workers, rank), first_tag=10,
        )
        for rank in range(workers)
    ]  # fmt: skip


def runs(piece: Piece) -> list[str]:
    return [a.kernel.name for phase in piece.phases for a in phase if a.kernel]


@pytest.mark.parametrize("workers", [1, 2, 3, 5])
@pytest.mark.parametrize("exchange", [MEAN, CODED, MIX, by_hand.exchange("sum", by_hand.HALF)])
@pytest.mark.parametrize("kinds", [("buffer", "buffer"), ("message", "message"), ("message", "buffer")])
def test_every_sent_message_is_received(exchange: object, workers: int, kinds: tuple[str, str]) -> None:
    schedules = world(by_hand.transfer(exchange, *kinds), workers)  # type: ignore[arg-type]
    ends: dict[str, Counter[tuple[int, ...]]] = {"send": Counter(), "receive": Counter()}
    for rank, schedule in enumerate(schedules):
        for piece in schedule.pieces:
            assert piece.bucket == 4
            for action in (a for phase in piece.phases for a in phase if a.kind in ends):
                pair = (rank, action.peer) if action.kind == "send" else (action.peer, rank)
                ends[action.kind][*pair, action.tag, piece.buffers[action.buffer]] += 1
                assert 10 <= action.tag < schedule.next_tag
    assert ends["send"] == ends["receive"]
    assert all(count == 1 for count in ends["send"].values())
    assert len({(len(s.pieces), s.next_tag, *(len(p.phases) for p in s.pieces)) for s in schedules}) == 1


def test_bytes_by_hand() -> None:
    """The encoded bucket has 1100 + 24 + 11 bytes. On a ring each worker sends it to two others, and for a mean of values
    that the program encodes to all three others."""
    assert [s.sent_bytes for s in world(by_hand.transfer(MIX), 4)] == [2 * 1135] * 4
    assert [s.sent_bytes for s in world(by_hand.transfer(CODED), 4)] == [3 * 1135] * 4
    assert sum(s.sent_bytes for s in world(by_hand.transfer(MEAN), 4)) == 2 * 3 * 1135


def test_uncompressed_values_are_all_reduced_in_the_type_of_the_arithmetic() -> None:
    half = [Parameter(0, "a", (10,), "bf16")]
    dense = by_hand.transfer(by_hand.exchange("sum"))
    one, two = (schedule_transfer(dense, half, 0, workers, 0, PIECE_BYTES, first_tag=3) for workers in (1, 2))
    assert (two.pieces, two.dense_bytes, two.sent_bytes, two.next_tag) == ((), 40, 40, 4)
    assert one.sent_bytes == 0


def test_directed_neighbours() -> None:
    """Each worker sends to the next and receives from the previous one."""
    made = schedule_transfer(by_hand.transfer(MIX), MEMBERS, 0, 4, 1, PIECE_BYTES, targets=[1, 2], sources=[0, 1])
    for piece in made.pieces:
        assert [(a.kind, a.peer) for phase in piece.phases for a in phase if a.peer >= 0] == [
            ("send", 2),
            ("receive", 0),
        ]
        gather = piece.phases[1][-1]
        # the worker's own message is buffer 0, but the inputs are in rank order
        assert gather.inputs == (1, 0)


def test_kernels_that_fused_kernels_replace_are_left_out() -> None:
    for exchange, kept in ((MEAN, {"reduce"}), (CODED, set()), (MIX, set())):
        for schedule in world(by_hand.transfer(exchange, "message", "message"), 3):
            assert {name for piece in schedule.pieces for name in runs(piece)} <= kept
    assert runs(world(by_hand.transfer(MIX, "message", "buffer"), 3)[0].pieces[0]) == ["gather"]
    assert runs(world(by_hand.transfer(MIX), 3)[0].pieces[0]) == ["encode", "gather"]


@pytest.mark.parametrize("workers", [1, 2, 3])
@pytest.mark.parametrize("exchange", [MEAN, CODED, MIX])
def test_fused_kernels_are_called_once_for_each_element(exchange: object, workers: int) -> None:
    elements = {(p.index, e) for p in MEMBERS for e in range(p.elements)}
    for schedule in world(by_hand.transfer(exchange, "message", "message"), workers):  # type: ignore[arg-type]
        for calls in (schedule.encodes, schedule.decodes):
            seen = Counter(e for c in calls for r in c.ranges for e in covered(r))
            assert set(seen) == elements and set(seen.values()) == {1}
        for call in schedule.encodes:
            assert len(call.buffers) == 1
        assert len(schedule.encodes) == len(schedule.decodes) == len(schedule.pieces)


def covered(r: Range) -> list[tuple[int, int]]:
    return [(r.parameter, e) for e in range(r.first, r.first + r.elements)]


def test_encoded_values_are_added_in_rank_order() -> None:
    made = schedule_transfer(by_hand.transfer(CODED, "message", "message"), MEMBERS, 0, 3, 1, 1 << 20)
    (piece,), (decode,), (encode,) = made.pieces, made.decodes, made.encodes
    senders = {encode.buffers[0]: 1} | {a.buffer: a.peer for a in piece.phases[1] if a.kind == "receive"}
    assert [senders[b] for b in decode.buffers] == [0, 1, 2]
