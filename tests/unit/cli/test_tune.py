"""The output of `relaxc tune`."""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import replace

import pytest
from efficiencies import DELAYED, measurement, table
from sample_plans import profile_of

from relaxc.cli import main

Tune = Callable[..., str]


@pytest.fixture
def tune(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Tune:
    """Runs the command for a model whose iteration takes about 0.1 s, and returns the output."""
    profile = profile_of([1000, 100_000], forward=0.05, backward=0.05, ready=[0.05, 0.05])
    monkeypatch.setattr("relaxc.cli.predict.profile_of", lambda *options: replace(profile, estimated=False))
    monkeypatch.setattr("relaxc.planner.search.measurements.shipped", table)

    def run(*options: str, workers: int = 4) -> str:
        arguments = ["tune", "--model", "m", "--sample", "s", "--cores", "2", f"--workers={workers}", *options]
        assert main.status(arguments) == 0
        return capsys.readouterr().out

    return run


def rows_of(out: str) -> dict[str, list[str]]:
    lines = [
        re.split(r"\s{2,}", line.removeprefix("->").strip()) for line in out.split("\n\n", maxsplit=1)[0].splitlines()
    ]
    return {name: figures for name, *figures in lines}


def prose(out: str) -> str:
    return " ".join(out.split())


def test_plans_stand_beside_ddp_and_one_worker(tune: Tune) -> None:
    out = tune("--network", "20Mbps, 1ms")
    rows = rows_of(out)
    assert rows.pop("plan") == ["time", "range", "iteration", "efficiency", "bytes"]
    assert set(rows) == {"allreduce (DDP)", "one worker alone", *table().suggested[1:]}
    assert rows["local_sgd"][-2:] == ["0.70 to 0.80", "12.5 %"] and rows["allreduce (DDP)"][-1] == "100 %"
    assert re.findall(r"^-> +(\w+)", out, re.MULTILINE) == ["local_sgd"]
    assert "measured on gpt, cnn with 1,000 steps, 4 workers and equal data" in prose(out)
    assert "outside" not in out and "One machine" not in out


def test_ddp_keeps_its_route_on_a_long_link(tune: Tune, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        "relaxc.planner.search.measurements.shipped", lambda: replace(table(), suggested=("allreduce",))
    )
    out = tune("--network", "10Gbps, 100ms")
    assert re.findall(r"^-> +(.*?)  ", out, re.MULTILINE) == ["allreduce (best route)"]
    seconds, unit = rows_of(out)["allreduce (DDP)"][2].split()
    assert unit == "s" and float(seconds) > 1.2, "a ring of 4 workers takes 6 round trips"
    found = re.search(r"the pick is `allreduce` on another route, with 0\.[0-4]\d of DDP's time", prose(out))
    assert found and "stay with DDP" not in prose(out)


def test_one_machine_alone_can_be_fastest(tune: Tune) -> None:
    out = prose(tune("--network", "1Mbps, 1ms"))
    assert "One machine alone is fastest" in out and "the pick is `local_sgd`" in out


def test_a_run_unlike_the_measurements_is_pointed_out(tune: Tune) -> None:
    out = prose(tune("--network", "1000Gbps, 1us", "--steps", "50000", "--divided-data", workers=2))
    assert "Your run, with 50,000 steps and 2 workers and divided data, lies outside" in out
    assert "scaled from 4 to 2 workers" in out and "stay with DDP" in out


def test_a_pick_that_was_measured_on_other_data_is_pointed_out(tune: Tune, monkeypatch: pytest.MonkeyPatch) -> None:
    divided = [measurement(spec, table().of(spec)[0].efficiency, data="divided") for spec in ("alone", "allreduce")]
    monkeypatch.setattr("relaxc.planner.search.measurements.shipped", lambda: table(*divided))
    out = prose(tune("local_sgd", "--network", "20Mbps, 1ms", "--divided-data"))
    assert "Your run, with divided data, lies outside" in out


def test_an_unmeasured_pick_gets_the_efficiency_that_it_needs(tune: Tune) -> None:
    out = prose(tune("late_signs", "--network", "20Mbps, 1ms"))
    assert re.search(r"assumed to be 1\. If it is below 0\.\d\d on your model, `local_sgd` is faster", out)


def test_a_spec_stands_beside_the_suggestions(tune: Tune) -> None:
    rows = rows_of(tune("relax gradients { compress = 1bit }", "--network", "20Mbps, 1ms"))
    assert set(rows) > set(table().suggested[1:]) and "not measured" in rows["as written (your spec)"]


def test_a_spec_that_equals_a_suggestion_has_one_row(tune: Tune) -> None:
    rows = rows_of(tune("relax gradients { delay = 1, compress = none }", "--network", "20Mbps, 1ms"))
    assert [name for name in rows if "delay" in name or "your spec" in name] == [f"{DELAYED} (your spec)"]


def test_the_bytes_of_a_bf16_model(tune: Tune, monkeypatch: pytest.MonkeyPatch) -> None:
    """DDP sends 2 bytes for each element, and 8bit sends 1 byte, and 8 bytes for each block of 512 elements."""
    profile = profile_of([512 * 200], forward=0.05, backward=0.05)
    in_bf16 = replace(profile, parameters=tuple(replace(p, dtype="bf16") for p in profile.parameters))
    monkeypatch.setattr("relaxc.cli.predict.profile_of", lambda *options: in_bf16)
    assert "50.8 %" in tune("relax gradients { compress = 8bit }", "--network", "20Mbps, 1ms")
