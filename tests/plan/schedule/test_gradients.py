"""Buckets and pieces of the gradient exchange, and the agreement of all workers on messages."""

from collections import Counter

import manual_plans as by_hand
import pytest

from relaxc.errors import ModelError
from relaxc.plan.manifest import CodecPlan, Manifest
from relaxc.plan.parameters import Parameter
from relaxc.plan.schedule.buckets import buckets_by_size
from relaxc.plan.schedule.plan_schedule import schedule_plan
from relaxc.plan.schedule.routes import chunk_bytes, cut_pieces, cut_whole, residual_of

KIB = 1024
MATRICES = (">=", "ndim", 2)
VECTORS = ("<", "ndim", 2)


def parameters(*kib: int, dtype: str = "f32") -> list[Parameter]:
    return [Parameter(n, f"p{n}", (size * KIB // 4,), dtype) for n, size in enumerate(kib)]


def gradients(codec: CodecPlan | None = None, **given: str) -> Manifest:
    return by_hand.manifest(by_hand.body(None, by_hand.exchange(codec=codec, **given)))


def members(buckets: tuple[object, ...]) -> list[tuple[int, ...]]:
    return [bucket.parameters for bucket in buckets]  # type: ignore[attr-defined]


def test_buckets_are_filled_in_reverse_registration_order() -> None:
    buckets = buckets_by_size(parameters(40, 40, 40, 40, 10), [0] * 5, 16 * KIB, [100 * KIB])
    assert members(buckets) == [(4, 3), (2, 1, 0)]


def test_a_large_tensor_closes_its_bucket() -> None:
    buckets = buckets_by_size(parameters(1, 500, 1), [0] * 3, KIB // 2, [100 * KIB])
    assert members(buckets) == [(2,), (1,), (0,)]
    assert members(buckets_by_size(parameters(1, 500, 1, 1), [0] * 4, KIB // 2, [100 * KIB])) == [(3,), (2, 1), (0,)]


def test_bodies_and_dtypes_share_no_bucket() -> None:
    mixed = [*parameters(1, 1), Parameter(2, "h", (8,), "f16"), Parameter(3, "q", (8,), "f32")]
    buckets = buckets_by_size(mixed, [0, 1, 1, 0], KIB * 64, [KIB * 64] * 2)
    assert sorted(sorted(m) for m in members(buckets)) == [[0, 3], [1], [2]]


@pytest.mark.parametrize("workers", [1, 3, 4])
def test_pieces_cover_every_block_once(workers: int) -> None:
    given = parameters(1, 700, 33, 0, 2048)
    layout = by_hand.MINMAX.layout
    pieces = cut_pieces(given, layout, workers, 32 * KIB)
    seen: Counter[tuple[int, int]] = Counter()
    for piece in pieces:
        for chunk in piece:
            for r in chunk:
                assert r.first % layout.block == 0
                seen.update((r.parameter, block) for block in range(r.first // 512, -(-(r.first + r.elements) // 512)))
    assert set(seen.values()) == {1}
    assert len(seen) == sum(-(-p.elements // 512) for p in given)


def test_pieces_have_about_the_same_size() -> None:
    """A bucket just above the limit is divided into halves."""
    given = parameters(4096)
    layout = by_hand.MINMAX.layout
    sizes = [chunk_bytes(piece[0], layout, 4) for piece in cut_pieces(given, layout, 4, 4000 * KIB)]
    assert len(sizes) == 2
    assert max(sizes) - min(sizes) <= 520


@pytest.mark.parametrize("workers", [1, 2, 3, 5])
def test_every_sent_message_is_received(workers: int) -> None:
    dense = by_hand.body(("<", "ndim", 1), by_hand.exchange())
    plan = by_hand.manifest(dense, by_hand.body(None, by_hand.exchange(codec=by_hand.MINMAX)))
    given = [*parameters(5, 600, 1), Parameter(3, "scalar", (), "f32")]
    world = [schedule_plan(plan, given, workers, rank) for rank in range(workers)]
    ends: dict[str, Counter[tuple[int, int, int, int]]] = {"send": Counter(), "receive": Counter()}
    for rank, schedule in enumerate(world):
        for piece in schedule.pieces:
            for action in (a for phase in piece.phases for a in phase if a.kind in ends):
                pair = (rank, action.peer) if action.kind == "send" else (action.peer, rank)
                ends[action.kind][*pair, action.tag, piece.buffers[action.buffer]] += 1
    assert ends["send"] == ends["receive"]
    assert all(count == 1 for count in ends["send"].values())
    assert len({len([*schedule.pieces]) for schedule in world}) == 1


def test_predicted_bytes_by_hand() -> None:
    """One tensor with 4 blocks and 2 workers. Each sends 2 blocks to the owner, and 2 blocks of its result."""
    schedule = schedule_plan(gradients(by_hand.MINMAX), [Parameter(0, "p", (2048,), "f32")], 2, 0)
    assert schedule.sent_bytes == 2 * 2 * 520
    dense = schedule_plan(gradients(), [Parameter(0, "p", (2048,), "f32")], 4, 0)
    assert dense.sent_bytes == 1.5 * 2048 * 4


def test_a_parameter_without_a_statement_is_an_error() -> None:
    plan = by_hand.manifest(by_hand.body(VECTORS, by_hand.exchange()))
    with pytest.raises(ModelError, match="matches parameter matrix") as caught:
        schedule_plan(plan, [Parameter(0, "matrix", (2, 2), "f32")], 1, 0)
    assert caught.value.code == "RX0401"


def test_groups_share_no_bucket() -> None:
    buckets = buckets_by_size(parameters(1, 1, 1), [0] * 3, KIB * 64, [KIB * 64], ["a", "b", "a"])
    assert [(b.group, b.parameters) for b in buckets] == [("a", (2, 0)), ("b", (1,))]


def test_parameters_without_a_gradient_exchange_are_in_no_bucket() -> None:
    program = by_hand.program(by_hand.transfer(by_hand.exchange()))
    plan = by_hand.manifest(by_hand.body(MATRICES, by_hand.exchange()), by_hand.body(None, None, program))
    given = [Parameter(0, "v", (8,), "f32"), Parameter(1, "m", (2, 2), "f32"), Parameter(2, "w", (8,), "f32")]
    schedule = schedule_plan(plan, given, 2, 0)
    assert [(b.index, b.parameters) for b in schedule.gradient_buckets] == [(0, (1,))]
    assert schedule.sent_bytes == 16
    assert [(b.index, b.parameters) for b in schedule.program_buckets] == [(1, (2, 0))]


def test_without_gradients_nothing_is_sent() -> None:
    plan = by_hand.manifest(by_hand.body(None, None, by_hand.program()))
    schedule = schedule_plan(plan, parameters(1, 1), 3, 1)
    assert (schedule.gradient_buckets, [*schedule.pieces], schedule.sent_bytes) == ((), [], 0)


def test_the_gradient_exchange_has_the_pieces_of_a_program() -> None:
    mean = by_hand.exchange(codec=by_hand.MINMAX)
    bodies = by_hand.body(None, mean), by_hand.body(None, None, by_hand.program(by_hand.transfer(mean)))
    (gradient,), (program,) = (schedule_plan(by_hand.manifest(b), parameters(5, 600), 3, 1).buckets for b in bodies)
    assert gradient.holds_gradients and not program.holds_gradients
    assert gradient.first_round == program.first_round


def test_a_run_that_is_one_block_is_not_divided() -> None:
    layout = by_hand.HALF.layout
    given = parameters(4096, 2, 4096)
    whole = cut_whole(given, layout, 64 * KIB)
    assert [[(r.parameter, r.first, r.elements) for r in piece[0]] for piece in whole] == [
        [(0, 0, 1024 * KIB)],
        [(1, 0, 512), (2, 0, 1024 * KIB)],
    ]
    owned = [r for piece in cut_pieces(given, layout, 3, 64 * KIB) for chunk in piece for r in chunk]
    assert sorted((r.parameter, r.first, r.elements) for r in owned) == [(p.index, 0, p.elements) for p in given]


def test_residuals_by_feedback() -> None:
    """Rank 0 owns the first of 3 blocks, rank 1 the other two."""
    parameter = Parameter(0, "p", (1100,), "f32")
    residuals = {
        feedback: residual_of(by_hand.exchange(codec=by_hand.MINMAX, feedback=feedback), parameter, 2, 1)
        for feedback in ("none", "worker", "both")
    }
    assert [(k.worker, k.owner) for k in residuals.values()] == [(0, (0, 0)), (1100, (0, 0)), (1100, (512, 1100))]
    mix = residual_of(by_hand.exchange("mix", by_hand.MINMAX, feedback="worker"), parameter, 2, 1)
    assert (mix.worker, mix.owner) == (1100, (0, 0))
