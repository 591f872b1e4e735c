"""The last lines of a run, and its report."""

from __future__ import annotations

import json
import multiprocessing
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from log_lines import logged

from relaxc.choice.account import Account, PlanPeriod, describe
from relaxc.choice.times import TypicalStep
from relaxc.run_environment import REPORT

DDP_BYTES = 1_000_000


def add(account: Account, period: PlanPeriod, steps: int, times: TypicalStep, step_bytes: int = 0) -> None:
    """Add a period. Its times are recorded when its last step has begun."""
    stats = {"bytes_sent": 500}
    worker: Any = SimpleNamespace(runner=None, metrics=SimpleNamespace(stats=lambda _: stats))
    workers = [] if period.is_torch else [worker]
    account.begin(period, workers)
    for _ in range(steps):
        account.count_step()
        account.count_exchange(DDP_BYTES)
    stats["bytes_sent"] += (steps - 1) * step_bytes
    account.record(times, workers)


def with_plan(step: float) -> Account:
    account = Account(is_written=False)
    add(account, PlanPeriod("torch's DDP", is_torch=True), 10, TypicalStep(2.0, 1.5, 1.5))
    plan = PlanPeriod("a_plan", "it is faster", switch_seconds=5.0)
    add(account, plan, 40, TypicalStep(step, step / 10, 0.5), DDP_BYTES // 8)
    return account


def test_the_last_lines_give_the_plans_their_steps_the_bytes_and_the_saved_time() -> None:
    assert describe(with_plan(1.0).summary()) == [
        "steps 1 to 10: torch's DDP, 2 s per step, of which 75% was waiting",
        "steps 11 to 50: a_plan, 1 s per step instead of 2 s, of which 10% was waiting",
        "50 steps have sent 15.00 MB instead of 50.00 MB, and have saved about 35 s",
    ]


def test_a_slower_plan_has_lost_time() -> None:
    assert describe(with_plan(3.0).summary())[-1].endswith("and have lost about 45 s")


def test_a_run_without_steps_of_torch_claims_no_saved_time() -> None:
    account = Account(is_written=False)
    assert describe(account.summary()) == []
    add(account, PlanPeriod("given"), 10, TypicalStep(1.0, 0.1, 0.1), DDP_BYTES // 10)
    assert describe(account.summary())[-1] == "10 steps have sent 1.00 MB instead of 10.00 MB"


def test_the_report_has_the_figures_of_the_last_lines(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(REPORT, str(file := tmp_path / "report.json"))
    with logged() as lines:
        (account := with_plan(1.0))._write()
    report = json.loads(file.read_text())
    assert lines == describe(account.summary())
    assert [report[key] for key in ("steps", "bytes", "torch_bytes", "saved_seconds")] == [50, 15e6, 50e6, 35]
    assert [(plan["first_step"], plan["reason"]) for plan in report["plans"]] == [(0, ""), (10, "it is faster")]


def test_a_forked_worker_writes_its_report(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(REPORT, str(file := tmp_path / "report.json"))
    worker = multiprocessing.get_context("fork").Process(target=Account, args=(True,))
    worker.start()
    worker.join()
    assert json.loads(file.read_text())["steps"] == 0


def test_a_report_that_cannot_be_written_is_a_warning(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(REPORT, str(tmp_path / "absent" / "report.json"))
    with logged() as lines:
        with_plan(1.0)._write()
    assert lines[-1].startswith("the report can't be written")
