"""The last lines of a run, and its report."""

import json
import multiprocessing
from pathlib import Path
from unittest.mock import Mock

import msgspec
import pytest
import torch
from full_disk import full_disk
from log_lines import logged

from relaxc.autotune.bottleneck import Bottleneck, Straggler
from relaxc.autotune.summary import PlanPeriod, RunSummary, _write, describe
from relaxc.autotune.times import StepSample
from relaxc.base.run_environment import REPORT

DDP_BYTES = 1_000_000
NO_COLLECTIVE = {"collective": None, "collective_seconds": 0, "collective_calls": {}}


def new_summary(is_written: bool = False) -> RunSummary:
    return RunSummary(Mock(samples=list), is_written)


def step_an_optimizer() -> None:
    torch.optim.SGD([torch.zeros(1)]).step()


def add(summary: RunSummary, period: PlanPeriod, steps: int, step: float, waiting: float, step_bytes: int = 0) -> None:
    stats, worker = {"bytes_sent": 0}, Mock()
    worker.metrics.link_bytes = worker.metrics.all_link_bytes = lambda: stats["bytes_sent"]
    summary.begin(period)
    summary.count_bytes_of([] if period.is_torch else [worker])
    for _ in range(steps):
        summary.count_step(DDP_BYTES)
        step_an_optimizer()
    stats["bytes_sent"] += steps * step_bytes
    summary._timer.samples = lambda: [StepSample(1, 1, step, [waiting])]
    summary.update()


def with_plan(step: float) -> RunSummary:
    summary = new_summary()
    add(summary, PlanPeriod("torch's DDP", is_torch=True), 10, 2.0, 1.5)
    add(summary, PlanPeriod("a_plan", "it is faster"), 40, step, step / 10, DDP_BYTES // 8)
    return summary


def test_the_last_lines_give_the_plans_their_steps_the_bytes_and_the_saved_time() -> None:
    assert describe(with_plan(1.0).as_record()) == [
        "steps 1 to 10: torch's DDP, 2 s per step, and rank 0 waits 1.5 s for the network or slower ranks",
        "steps 11 to 50: a_plan, 1 s per step instead of 2 s, and rank 0 waits 100 ms for the network or slower ranks",
        "50 steps have sent 15.00 MB instead of 50.00 MB, and have saved about 40 s",
    ]


def test_the_lines_and_the_report_have_each_plans_bottleneck(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(REPORT, str(file := tmp_path / "report.json"))
    summary, slow = with_plan(1.0), Straggler(2, "b", 0.9, 0.4)
    cases = ("network", 1.0, []), ("straggler", 0.1, [slow])
    for period, (limit, wait, named) in zip(summary._periods, cases, strict=True):
        figures = {"network_seconds": wait, "straggler_seconds": 0.5, "bits_per_second": 8e6}
        period.search = Mock(result=Bottleneck(limit=limit, stragglers=named, **figures))
    with logged() as lines:
        _write([summary])
    assert lines[0] == (
        "steps 1 to 10: torch's DDP, 2 s per step, limited by the network: "
        "it waits 1 s for the network and 500 ms for slower ranks, and sends at 8 Mbit/s or more"
    )
    assert "limited by a straggler" in lines[1] and lines[1].endswith("8 Mbit/s or more")
    assert lines[3] == (
        "rank 2 on b computes for 900 ms per step, and the other ranks for 400 ms. "
        "Check this straggler's data loader and device, or try the spec swarm if the model is not sharded"
    )
    stragglers = [{"rank": 2, "host": "b", "seconds": 0.9, "usual_seconds": 0.4}]
    found = json.loads(file.read_text())["plans"][1]["bottleneck"]
    assert found == {"limit": "straggler", "stragglers": stragglers, **figures, **NO_COLLECTIVE}
    with_accumulation = msgspec.structs.replace(summary.as_record(), optimizer_steps=1)
    assert "computes for 900 ms per micro-batch" in describe(with_accumulation)[3]


def test_a_slower_plan_has_lost_time() -> None:
    assert describe(with_plan(3.0).as_record())[-1].endswith("and have lost about 40 s")


def test_a_run_without_steps_of_torch_claims_no_saved_time() -> None:
    summary = new_summary()
    assert describe(summary.as_record()) == []
    add(summary, PlanPeriod("given"), 10, 1.0, 0.1, DDP_BYTES // 10)
    assert describe(summary.as_record())[-1] == "10 steps have sent 1.00 MB instead of 10.00 MB"


def test_the_report_has_the_figures_of_the_last_lines(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(REPORT, str(file := tmp_path / "report.json"))
    with logged() as lines:
        _write([summary := with_plan(1.0)])
    report = json.loads(file.read_text())
    assert lines == describe(summary.as_record())
    assert [report[key] for key in ("steps", "bytes", "torch_bytes", "saved_seconds")] == [50, 15e6, 50e6, 40]
    assert [(plan["first_step"], plan["reason"]) for plan in report["plans"]] == [(0, ""), (10, "it is faster")]


def test_the_report_has_all_summaries_of_a_process(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(REPORT, str(file := tmp_path / "report.json"))
    add(named := new_summary(), PlanPeriod("given"), 50, 1.0, 0.1, DDP_BYTES // 10)
    _write([with_plan(1.0), named])
    report = json.loads(file.read_text())
    assert [report[key] for key in ("steps", "bytes", "torch_bytes", "saved_seconds")] == [50, 20e6, 100e6, None]
    assert [plan["plan"] for plan in report["plans"]] == ["torch's DDP", "a_plan", "given"]


def test_the_summary_names_an_unfinished_build_of_any_model() -> None:
    add(building := new_summary(), PlanPeriod("torch's DDP", is_torch=True), 10, 2.0, 1.5)
    building.unfinished_build = "two_bits"
    with logged() as lines:
        _write([with_plan(1.0), building])
    assert "before the build of two_bits was finished" in lines[-1]


def test_a_run_that_ends_in_its_first_step_has_no_last_lines() -> None:
    add(summary := new_summary(), PlanPeriod("given"), 1, 1.0, 0.1)
    assert describe(summary.as_record()) == []


@pytest.mark.parametrize(("passes", "unit"), [(1, "steps"), (2, "micro-batches")])
def test_the_passes_of_an_accumulation_are_not_called_steps(passes: int, unit: str) -> None:
    (summary := new_summary()).begin(PlanPeriod("torch's DDP", is_torch=True))
    for _ in range(5):
        for _ in range(passes):
            summary.count_step(DDP_BYTES)
        for _optimizer in range(2):
            step_an_optimizer()
    assert summary.as_record().optimizer_steps == 5
    assert describe(summary.as_record())[0] == f"{unit} 1 to {5 * passes}: torch's DDP"


def test_a_forked_worker_writes_its_report(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(REPORT, str(file := tmp_path / "report.json"))
    worker = multiprocessing.get_context("fork").Process(target=new_summary, args=(True,))
    worker.start()
    worker.join()
    assert json.loads(file.read_text())["steps"] == 0


def test_a_full_disk_leaves_no_empty_report(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(REPORT, str(tmp_path / "report.json"))
    with logged() as lines, full_disk(tmp_path):
        _write([with_plan(1.0)])
    assert "No space left on device" in lines[-1]
    assert not list(tmp_path.iterdir())


def test_a_report_that_cannot_be_written_is_a_warning(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(REPORT, str(tmp_path / "absent" / "report.json"))
    with logged() as lines:
        _write([with_plan(1.0)])
    assert lines[-1].startswith("the report can't be written")
