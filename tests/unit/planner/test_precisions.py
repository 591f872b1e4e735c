"""The formula of the bytes, by which a run picks the plan to try."""

from __future__ import annotations

from dataclasses import replace

import pytest
from invented_efficiencies import invent

from relaxc.planner.precisions import LOCAL_STEPS, PRECISIONS, Candidate, Workload, best, much_faster_local_steps
from relaxc.planner.ranking import manifest_of
from relaxc.protocol.parameters import Parameter
from relaxc.schedule.mean_bytes import ddp_bytes, mean_bytes
from relaxc.schedule.plan_schedule import schedule_plan

MATRIX, VECTOR = Parameter(0, "weight", (1024, 1024), "f32"), Parameter(0, "bias", (1 << 20,), "f32")
WORKLOAD = Workload(parameters=[MATRIX], torch_bytes=ddp_bytes([MATRIX], 4), hosts=4, computing=0.1, latency=1e-4)


@pytest.mark.parametrize("parameter", [MATRIX, VECTOR], ids=lambda parameter: parameter.name)
@pytest.mark.parametrize("candidate", [*PRECISIONS, *LOCAL_STEPS], ids=lambda candidate: candidate.spec)
def test_the_formula_has_the_bytes_of_the_spec(candidate: Candidate, parameter: Parameter) -> None:
    scheduled = mean_bytes(schedule_plan(manifest_of(candidate.spec), [parameter], 4, 0)).size
    assert replace(WORKLOAD, parameters=[parameter]).exchange_bytes(candidate) == pytest.approx(scheduled, rel=0.02)


@pytest.mark.parametrize(
    ("rate", "plan", "has_suggestion"),
    [(100e9, None, False), (500e6, "four_bits", False), (10e6, "three_bits", True)],
)
def test_a_slower_link_gets_fewer_bits(
    monkeypatch: pytest.MonkeyPatch, rate: float, plan: str | None, has_suggestion: bool
) -> None:
    invent(monkeypatch)
    workload = replace(WORKLOAD, rate=rate)
    picked = best(map(workload.estimate, (None, *PRECISIONS)))
    assert (picked.candidate and picked.candidate.spec) == plan
    assert (much_faster_local_steps(workload, picked.time_to_loss) is not None) == has_suggestion


@pytest.mark.parametrize("changes", [{}, {"overlaps": False}, {"passes": 4}, {"passes": 4, "exchanges": 4}])
@pytest.mark.parametrize("rate", [10e6, 10e9])
def test_the_measured_wait_gives_the_rate_of_the_link(changes: dict, rate: float) -> None:
    workload = replace(WORKLOAD, **changes)
    waiting = replace(workload, rate=rate).estimate(None).step - workload.computing
    assert workload.with_measured_wait(workload.torch_bytes, waiting).rate == pytest.approx(rate)
