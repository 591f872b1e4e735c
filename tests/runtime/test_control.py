"""Decisions of the CPU before an iteration: predicates, counters, delays, rounds, and the CPU scalars of a path."""

import math
from typing import Any

import pytest
import torch
from operands import operands

from relaxc.plan.manifest import (
    ControlPlan,
    ExchangePlan,
    FusedKernelPlan,
    Operand,
    OperationPlan,
    PathPlan,
    ProgramPlan,
    SavedValuePlan,
    StatePlan,
)
from relaxc.plan.random_numbers import geometric
from relaxc.plan.schedule.control_flow import Control, IterationControl, LazyScalars
from relaxc.plan.schedule.routes import PeerSchedule
from relaxc.worker.execution.lockstep_group import (
    GroupSettings,
    LockstepGroup,
    WorkerPlace,
    flatten,
    restore,
    take_snapshot,
)

SEED = 99


def every(value: Any, parent: int = -1, block: int = 1, how: str = "number") -> ControlPlan:
    return ControlPlan("every", parent, block, how=how, value=value)


def phase(first: int, end: int | None, parent: int = -1, block: int = 1) -> ControlPlan:
    return ControlPlan("phase", parent, block, first=first, end=end)


def after(delay: int, parent: int = -1, block: int = 1) -> ControlPlan:
    return ControlPlan("apply", parent, block, delay=delay)


def turns(
    *plan: ControlPlan, count: int = 12, states: dict[str, float] | None = None, head: int = 0
) -> list[IterationControl]:
    control = Control(plan, states or {}, 3, SEED)
    if head:
        control.start_staggered(1, head)
    return [control.evaluate(t) for t in range(count)]


def on(found: list[IterationControl], predicate: int = 0) -> list[int]:
    return [flow.t for flow in found if flow.predicate_values[predicate]]


def test_every_counts_the_iterations_that_reach_it() -> None:
    assert on(turns(every(3.0))) == [2, 5, 8, 11]
    assert on(turns(every(3.0), every(2.0, parent=0, block=2)), 1) == [5, 11]
    assert on(turns(every(1.0))) == list(range(12))


def test_a_period_is_evaluated_in_each_iteration() -> None:
    assert on(turns(every(["where", ["<", "t", 4], 1, 3]))) == [0, 1, 2, 3, 6, 9]
    assert on(turns(every(["*", "workers", 2]))) == [5, 11]
    assert on(turns(every("gap"), states={"gap": 4.0})) == [3, 7, 11]


def test_a_staggered_block_starts_ahead() -> None:
    assert on(turns(every(4.0, how="staggered"), head=3)) == [0, 4, 8]
    assert on(turns(every(4.0, how="staggered"), head=1)) == [2, 6, 10]


def test_a_geometric_block_is_drawn_from_the_seed() -> None:
    found = on(turns(every(2.0, how="geometric", block=5), count=40))
    assert found == [n for n in range(40) if geometric(SEED, 5, n, 2.0)]
    assert 10 < len(found) < 30
    inner = on(turns(every(2.0), every(2.0, parent=0, block=2, how="geometric"), count=40), 1)
    assert inner == [2 * n + 1 for n in range(20) if geometric(SEED, 2, n, 2.0)]


def test_phases_follow_one_another() -> None:
    found = turns(phase(0, 3), phase(3, 5, block=2), phase(5, None, block=3), count=8)
    assert [on(found, g) for g in range(3)] == [[0, 1, 2], [3, 4], [5, 6, 7]]


def test_phases_within_a_block_count_its_runs() -> None:
    found = turns(every(2.0), phase(0, 2, parent=0, block=2), phase(2, None, parent=0, block=3))
    assert on(found, 1) == [1, 3]
    assert on(found, 2) == [5, 7, 9, 11]


def test_a_started_exchange_is_applied_even_if_its_block_does_not_run() -> None:
    found = turns(every(3.0), after(2, parent=0, block=2))
    assert on(found, 1) == [4, 7, 10]
    assert [flow.rounds[2] for flow in found if flow.predicate_values[1]] == [0, 1, 2], (
        "a delayed block must see the round in which its exchange started"
    )
    assert [flow.applied_rounds[1][1] for flow in found if flow.predicate_values[1]] == [0, 1, 2]


def test_several_exchanges_in_flight() -> None:
    found = turns(after(3), count=6)
    assert on(found) == [3, 4, 5]
    assert [flow.applied_rounds[0][0] for flow in found if flow.predicate_values[0]] == [0, 1, 2]


def test_rounds_count_earlier_runs() -> None:
    found = turns(every(2.0), every(2.0, parent=0, block=2))
    assert [flow.rounds[0] for flow in found] == list(range(12))
    assert [flow.rounds[1] for flow in found if flow.predicate_values[0]] == list(range(6))
    assert [flow.rounds[2] for flow in found if flow.predicate_values[1]] == list(range(3))


def test_scalars_that_predicates_depend_on() -> None:
    """The program is `every gap { let next = rounds + 5 gap = next } every gap { }`.

    Only the executor of a path commits scalars. This test has no executor, so each iteration starts with gap = 2.
    """
    plan = (
        every("gap"),
        ControlPlan("set", 0, name="next", value=["+", "rounds", 5]),
        ControlPlan("set", 0, name="gap", value="next"),
        every("gap", block=2),
    )
    found = turns(*plan, states={"gap": 2.0, "rounds": 0.0}, count=6)
    assert on(found, 0) == [1, 3, 5]
    assert on(found, 1) == [2, 4], "the second block reads what the first one has set"


def test_scalars_of_a_path_are_evaluated_at_their_first_use() -> None:
    asked: list[str] = []

    def read(name: str) -> float:
        asked.append(name)
        return 0.5

    values = LazyScalars([("a", ["+", "t", 1]), ("b", ["*", "a", "lr"])], {"t": 4.0}, read)
    assert values["a"] == 5 and not asked
    assert values["b"] == 2.5 and values["b"] == 2.5 and asked == ["lr"]


# --- lockstep groups


def path(predicates: tuple[bool, ...], **fields: Any) -> PathPlan:
    return PathPlan(
        predicates, fields.pop("numbers", ()), fields.pop("states", ()), fields.pop("stages", {}), True, **fields
    )


def program(**fields: Any) -> ProgramPlan:
    made = {
        "states": (),
        "control": (),
        "transfers": (),
        "saved_values": (),
        "fused_kernels": (),
        "start": (),
        "paths": (path(()),),
    }
    return ProgramPlan(**{**made, **fields})


def number(name: str, initial: Any) -> StatePlan:
    return StatePlan(name, "number", initial)


def run(group: LockstepGroup, count: int) -> None:
    for _ in range(count):
        group.choose_path({})
        group.freeze_hyperparameters()
        group.commit()


def test_scalar_states_are_committed_at_the_end_of_an_iteration() -> None:
    plan = program(
        states=(number("x", ["+", "workers", 0.5]),),
        paths=(path((), numbers=(("x@1", ["*", "x", 2]), ("x@2", ["+", "x@1", "t"])), states=(("x", "x@2"),)),),
    )
    group = LockstepGroup(plan, (), None, WorkerPlace(1, 3, SEED))
    assert group.scalars == {"x": 3.5}
    run(group, 2)
    assert group.scalars == {"x": 2 * (2 * 3.5 + 0) + 1}


def test_no_scalar_state_becomes_non_finite() -> None:
    plan = program(
        states=(number("x", 4.0),), paths=(path((), numbers=(("x@1", ["/", "x", "t"]),), states=(("x", "x@1"),)),)
    )
    group = LockstepGroup(plan, (), None, WorkerPlace(0, 1, SEED))
    run(group, 3)
    assert group.scalars == {"x": 4.0 / 2} and math.isfinite(group.scalars["x"])


def capturing() -> ProgramPlan:
    """`let a = t  after 2 { x = a }`"""
    predicates = (after(2, block=1),)
    states = (("x", "late.a"),)
    captures = ((1, "late.a", "t"),)
    return program(
        states=(number("x", -1.0),),
        control=predicates,
        paths=(path((False,), captures=captures), path((True,), states=states, captures=captures)),
    )


def test_a_delayed_block_reads_the_scalars_of_its_start() -> None:
    group = LockstepGroup(capturing(), (), None, WorkerPlace(0, 1, SEED))
    run(group, 2)
    assert group.scalars == {"x": -1.0}
    run(group, 4)
    assert group.scalars == {"x": 3.0}, "t = 5 must apply the exchange that started at t = 3"
    assert len(group.captured_scalars) == 2, "the scalars of applied exchanges must be dropped"


def test_only_groups_with_equal_inputs_share_their_scalars() -> None:
    plan = program(states=(number("x", 0.0),), settings={"lr": "lr"})
    optimizer = torch.optim.SGD([{"params": [torch.zeros(1)], "lr": rate} for rate in (0.1, 0.2)])
    groups = [LockstepGroup(plan, (), GroupSettings(optimizer, n), WorkerPlace(0, 1, SEED)) for n in (0, 0, 1, 0, 0)]
    groups[3].scalars["x"], groups[4].t, shared = -0.0, 1, {}
    for group in groups:
        group.choose_path(shared)
    assert [group.kernel_scalars is groups[0].kernel_scalars for group in groups] == [True, True, False, False, False]
    assert [group.values["lr"] for group in groups] == [0.1, 0.1, 0.2, 0.1, 0.1]


def test_groups_share_no_captured_scalar() -> None:
    plan, shared = capturing(), {}
    groups = [LockstepGroup(plan, (), None, WorkerPlace(0, 1, SEED)) for _ in range(2)]
    for group, captured in zip(groups, (5.0, 7.0), strict=True):
        run(group, 2)
        group.captured_scalars[1, 0]["late.a"] = captured
        group.choose_path(shared)
    assert [group.values["late.a"] for group in groups] == [5.0, 7.0]


def test_each_group_has_the_self_weight_of_its_own_round() -> None:
    self_weights = {"own": (["shuffled", [["star", []]]], 1)}
    plan, shared = program(control=(every(1.0),), paths=(path((True,)),), self_weights=self_weights), {}
    groups = [LockstepGroup(plan, (), None, WorkerPlace(0, 4, SEED)) for _ in range(16)]
    for round, group in enumerate(groups):
        group.control.counts.runs[1] = round
        group.choose_path(shared)
    assert {group.values["own"] for group in groups} == {0.25, 0.75}


def test_control_resumes_from_a_snapshot() -> None:
    plan = capturing()
    straight, other = (LockstepGroup(plan, (), None, WorkerPlace(0, 1, SEED)) for _ in range(2))
    run(straight, 3)
    saved = flatten(take_snapshot(straight))
    run(other, 1)
    restore(other, saved)
    assert flatten(take_snapshot(other)) == saved
    for group in (straight, other):
        run(group, 4)
    assert flatten(take_snapshot(straight)) == flatten(take_snapshot(other))


def test_each_exchange_in_flight_has_its_own_saved_value() -> None:
    """Two exchanges can be in flight, and each delayed block finds the value of its own."""
    reads = FusedKernelPlan((), (), (), None, None, operands("saved.0"))
    stage = {"post_step": (OperationPlan("compute", 0, False, ""),)}
    plan = program(
        control=(every(2.0), after(3, parent=0, block=2)),
        saved_values=(SavedValuePlan("tensor", 2, after=2, block=1),),
        fused_kernels=(reads,),
        paths=tuple(path((a, b), stages=stage if b else {}) for a in (True, False) for b in (True, False)),
    )
    group = LockstepGroup(plan, (), None, WorkerPlace(0, 1, SEED))
    written, read = [], []
    for _ in range(12):
        group.choose_path({})
        if group.flow.predicate_values[0]:
            written.append(group.buffer_version(Operand.saved(0), delayed=False))
        if group.flow.predicate_values[1]:
            read.append(group.buffer_version(Operand.saved(0), delayed=True))
        group.commit()
    assert written == [0, 1, 0, 1, 0, 1] and read == [0, 1, 0, 1]


def mix_over(topology: Any) -> ExchangePlan:
    return ExchangePlan("mix", 0, "", topology, "none", None, False, ())


@pytest.mark.parametrize("rank", range(3))
def test_peers_of_a_fixed_topology(rank: int) -> None:
    schedule = PeerSchedule(mix_over(["ring", []]), 3, rank, SEED)
    assert not schedule.changing and schedule.round_of(7) == 0
    peers = schedule.peers_at(4)
    assert peers.receive_from == (0, 1, 2) and peers.send_to == tuple(r for r in range(3) if r != rank)
    assert peers.weights == pytest.approx((1 / 3, 1 / 3, 1 / 3))


def test_peers_of_a_directed_topology_that_changes() -> None:
    """The out-neighbours of a worker are those that receive from it."""
    for round in range(3):
        peers_by_rank = [
            PeerSchedule(mix_over(["one_peer_exponential", []]), 5, rank, SEED).peers_at(round) for rank in range(5)
        ]
        for rank, peers in enumerate(peers_by_rank):
            assert rank in peers.receive_from and len(peers.receive_from) == len(peers.weights) == 2
            assert all(rank in peers_by_rank[peer].receive_from for peer in peers.send_to)
    assert PeerSchedule(mix_over(["one_peer_exponential", []]), 5, 0, SEED).changing
