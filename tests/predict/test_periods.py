"""`late_signs` gets the period that suits the link, and an efficiency that follows the period."""

import re
from itertools import pairwise
from pathlib import Path

import pytest
from folders import ROOT
from sample_plans import profile_of

from relaxc.cli.main import status
from relaxc.plan.parameters import Parameter
from relaxc.predict.efficiency import PERIODS, for_workers, shipped, with_period
from relaxc.predict.local_steps import LocalSteps


def efficiency(period: int, workers: int = 4) -> float | None:
    found = for_workers(with_period(period), workers, depends_on_workers=True)
    return found and found.median


@pytest.mark.parametrize("workers", [2, 4, 16, 64])
def test_the_efficiency_falls_with_the_period_and_is_unknown_beyond_the_measured_ones(workers: int) -> None:
    assert all(shorter > longer for shorter, longer in pairwise(efficiency(p, workers) for p in range(4, 33)))
    assert efficiency(3, workers) is None and efficiency(33, workers) is None


def test_each_period_has_run_on_four_tasks_of_which_one_has_a_vocabulary() -> None:
    for period in PERIODS:
        tasks = {row.task for row in shipped() if (row.spec, row.suite) == (with_period(period), "periods")}
        assert len(tasks) >= 4 and "vocabulary" in tasks


def matrices(count: int) -> list[Parameter]:
    return [Parameter(n, f"p{n}", (64, 64), "f32") for n in range(count)]


@pytest.mark.parametrize(
    ("transfer", "latency", "periods"), [(1, 0, [4]), (12, 0, [11, 12]), (1e6, 0, range(28, 33)), (1, 5, [4])]
)
def test_the_best_period_just_hides_the_transfer(transfer: float, latency: float, periods: list[int]) -> None:
    assert LocalSteps(1.0, transfer, latency, matrices(50), 4).best_period() in periods


def test_a_model_with_few_matrices_waits_for_the_latency_less_often_with_a_longer_period() -> None:
    assert LocalSteps(0.005, 0.02, 0.05, matrices(6), 2).best_period() > 24


def test_explain_shows_the_efficiency_of_the_period(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    edited = tmp_path / "mine.relax"
    edited.write_text((ROOT / "specs/late_signs.relax").read_text().replace("param period = 4", "param period = 12"))
    for arguments in (["late_signs", "--set", "period=12"], ["late_signs", "--set", "period=12.0"], [str(edited)]):
        assert status(["explain", *arguments]) == 0
        assert re.search(rf"statistical efficiency: {efficiency(12):.2f} .* as an estimate", capsys.readouterr().out)
    assert status(["explain", "late_signs", "--set", "period=64"]) == 0
    assert "statistical efficiency: not measured" in capsys.readouterr().out


def predicted(network: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> str:
    profile = profile_of([10_000] * 10, forward=0.05, backward=0.05)
    monkeypatch.setattr("relaxc.cli.model_options.profile_of", lambda *_: profile)
    assert status(["predict", "--hosts", "4", "--model", "m:m", "--computation", "0.1", "--network", network]) == 0
    return " ".join(capsys.readouterr().out.split())


def test_predict_names_the_period_unless_it_is_the_default(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    assert "--set" not in predicted("2Mbps", monkeypatch, capsys)
    output = predicted("200kbps", monkeypatch, capsys)
    (period,) = set(map(int, re.findall(r"relaxc run --spec late_signs --set period=(\d+) -- COMMAND", output)))
    assert 8 < period < 16 and output.startswith("4 hosts would pay off only with a named spec")
    assert re.search(rf"period={period} \S+ \S+ ms {efficiency(period):.2f} ", output)
    assert predicted("10kbps", monkeypatch, capsys).startswith("4 hosts would not pay off")
