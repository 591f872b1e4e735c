"""The formula of the bytes, by which a run picks the plan to try."""

import subprocess
import sys
from dataclasses import replace

import pytest
from invented_efficiencies import invent

from relaxc.autotune.times import TypicalStep
from relaxc.autotune.traffic import ExchangeSize
from relaxc.plan.parameters import Parameter
from relaxc.plan.schedule.mean_bytes import ddp_bytes, mean_bytes
from relaxc.plan.schedule.plan_schedule import schedule_plan
from relaxc.predict.cost_model import (
    CANDIDATES,
    LOCAL_STEPS,
    Candidate,
    Estimate,
    Workload,
    added_kernel_seconds,
    best,
)
from relaxc.predict.local_steps import much_faster_local_steps
from relaxc.predict.ranking import manifest_of
from relaxc.predict.traffic import gpt2_parameters

MATRIX, VECTOR = Parameter(0, "weight", (1024, 1024), "f32"), Parameter(0, "bias", (1 << 20,), "f32")
EMBEDDING = replace(MATRIX, name="table", roles=("embedding",))
WORKLOAD = Workload(
    kernel_seconds=0.0, parameters=[MATRIX], torch_bytes=ddp_bytes([MATRIX], 4), hosts=4, computing=0.1, latency=1e-4
)


@pytest.mark.parametrize("parameter", [MATRIX, EMBEDDING, VECTOR], ids=lambda parameter: parameter.name)
@pytest.mark.parametrize("candidate", [*CANDIDATES, *LOCAL_STEPS], ids=lambda candidate: candidate.spec)
def test_the_formula_has_the_bytes_of_the_spec(candidate: Candidate, parameter: Parameter) -> None:
    scheduled = mean_bytes(schedule_plan(manifest_of(candidate.spec), [parameter], 4, 0)).size
    assert replace(WORKLOAD, parameters=[parameter]).exchange_bytes(candidate) == pytest.approx(scheduled, rel=0.02)


@pytest.mark.parametrize(
    ("rate", "plan", "has_suggestion"),
    [(100e9, None, False), (500e6, "four_bits", False), (60e6, "three_bits", False), (10e6, "two_bits", True)],
)
def test_a_slower_link_gets_fewer_bits(
    monkeypatch: pytest.MonkeyPatch, rate: float, plan: str | None, has_suggestion: bool
) -> None:
    invent(monkeypatch)
    workload = replace(WORKLOAD, rate=rate)
    picked = best(map(workload.estimate, (None, *CANDIDATES)))
    assert (picked.candidate and picked.candidate.spec) == plan
    assert (much_faster_local_steps(workload, picked.time_to_loss) is not None) == has_suggestion


@pytest.mark.parametrize(("spec", "fraction"), [("four_bits", 0.126), ("three_bits", 0.095), ("two_bits", 0.07)])
def test_the_bytes_for_gpt2(spec: str, fraction: float) -> None:
    gpt2 = gpt2_parameters()
    sent = sum(mean_bytes(schedule_plan(manifest_of(spec), gpt2, 4, rank)).size for rank in range(4)) / 4
    assert 0.98 * fraction < sent / ddp_bytes(gpt2, 4) <= fraction


@pytest.mark.parametrize(
    ("times", "wanted"), [((1.0, 0.98, 0.975), 0), ((1.0, 0.99, 0.965), 2), ((1.0, 0.9, 0.89), 1), ((1.0, 1.2, 0.9), 2)]
)
def test_a_coarser_plan_must_be_clearly_faster(times: tuple[float, ...], wanted: int) -> None:
    efficiencies = (1.0, 0.9, 0.8)
    estimates = [Estimate(p, 0.0, time * e, e) for p, time, e in zip(CANDIDATES, times, efficiencies, strict=True)]
    assert best(estimates).candidate == CANDIDATES[wanted]


@pytest.mark.parametrize(
    ("device", "rate", "has_plan"),
    [("cpu", 1e9, True), ("cpu", 10e9, False), ("cuda", 10e9, True), ("cuda", 200e9, True)],
)
def test_a_link_gets_no_plan_whose_kernels_cost_more_than_it_saves(
    monkeypatch: pytest.MonkeyPatch, device: str, rate: float, has_plan: bool
) -> None:
    invent(monkeypatch)
    workload = replace(WORKLOAD, computing=1e-3, rate=rate, kernel_seconds=added_kernel_seconds(device == "cuda", None))
    assert (best(map(workload.estimate, (None, *CANDIDATES))).candidate is not None) == has_plan


def test_the_measured_steps_of_a_plan_already_include_the_kernels() -> None:
    assert added_kernel_seconds(False, CANDIDATES[0]) == 0


@pytest.mark.parametrize("changes", [{}, {"overlap": 0.0}, {"overlap": 0.02}])
@pytest.mark.parametrize("rate", [10e6, 10e9])
def test_the_measured_wait_gives_the_rate_of_the_link(changes: dict, rate: float) -> None:
    workload = replace(WORKLOAD, **changes)
    waiting = replace(workload, rate=rate).estimate(None).step - workload.computing
    assert workload.with_measured_wait(None, waiting).rate == pytest.approx(rate)


@pytest.mark.parametrize("candidate", [None, *CANDIDATES], ids=lambda candidate: candidate and candidate.spec)
def test_no_computing_hides_the_bytes_of_an_embedding(candidate: Candidate | None) -> None:
    table = replace(EMBEDDING, shape=(4 * MATRIX.elements, 1))
    workload = replace(WORKLOAD, parameters=[MATRIX], computing=1e3, latency=0.0, kernel_seconds=0.0, rate=1e9)
    alone = replace(workload, parameters=[table], torch_bytes=table.bytes)
    workload = replace(workload, parameters=[MATRIX, table], torch_bytes=MATRIX.bytes + table.bytes)
    waiting = workload.estimate(candidate).step - workload.computing
    assert waiting == pytest.approx(8 * alone.exchange_bytes(candidate) / workload.rate)
    assert workload.with_measured_wait(candidate, waiting).rate == pytest.approx(workload.rate)


def test_the_formula_needs_no_compiler_and_no_torch() -> None:
    program = (
        "import sys; from relaxc.predict.cost_model import CANDIDATES, efficiency_of; "
        "efficiency_of(CANDIDATES[0], 4); print(*sys.modules)"
    )
    modules = subprocess.check_output([sys.executable, "-c", program], text=True).split()
    assert [name for name in modules if name.startswith(("relaxc.compiler", "lark", "torch"))] == []


@pytest.mark.parametrize(
    ("gpus", "step", "waiting", "has_suggestion"),
    [(1, 0.153, 0.045, True), (8, 0.153, 0.045, False), (8, 0.5, 0.39, True), (1, 0.03, 0.01, False)],
    ids=["the link", "the host's own traffic", "a slow link", "the passes over the weights"],
)
def test_the_log_suggests_local_steps_only_if_they_remove_the_wait(
    gpus: int, step: float, waiting: float, has_suggestion: bool
) -> None:
    size = ExchangeSize(list(gpt2_parameters()), 498e6, shards=1, hosts=2, has_gpu_kernels=True, per_host=gpus)
    times = TypicalStep(step, waiting, link=0.0, overlap=2 / 3 * (step - waiting))
    workload = size.workload(CANDIDATES[-1], times, 1e-4)
    to_beat = workload.estimate(CANDIDATES[-1]).time_to_loss
    assert (much_faster_local_steps(workload, to_beat) is not None) == has_suggestion
