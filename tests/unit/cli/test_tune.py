"""The output of `relaxc tune`."""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import replace

import pytest
from efficiencies import RUNGS, invent
from sample_plans import profile_of

from relaxc.cli import main

Tune = Callable[..., str]


@pytest.fixture
def tune(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Tune:
    """Runs the command for a model whose iteration takes about 0.1 s, and returns the output."""
    profile = profile_of([1000, 100_000], forward=0.05, backward=0.05, ready=[0.05, 0.05])
    monkeypatch.setattr("relaxc.cli.predict.profile_of", lambda *options: replace(profile, estimated=False))
    invent(monkeypatch)

    def run(*options: str, workers: int = 4) -> str:
        arguments = ["tune", "--model", "m", "--sample", "s", f"--workers={workers}", *options]
        assert main.status(arguments) == 0
        return capsys.readouterr().out

    return run


def rows_of(out: str) -> dict[str, list[str]]:
    lines = [re.split(r"\s{2,}", line.lstrip("->+").strip()) for line in out.split("\n\n", maxsplit=1)[0].splitlines()]
    return {name: figures for name, *figures in lines}


def prose(out: str) -> str:
    return " ".join(out.split())


def test_each_rung_stands_beside_ddp_and_one_machine(tune: Tune) -> None:
    out = tune("--network", "20Mbps, 1ms", "--up-to", "fastest")
    rows = rows_of(out)
    assert rows.pop("plan") == ["time to a loss", "step", "efficiency", "bytes", "memory"]
    assert list(rows) == [*RUNGS, "one machine alone"]
    assert rows["local_sgd"][2:4] == ["0.75 (0.70 to 0.80)", "12.5 %"]
    assert (rows["allreduce"][0], rows["allreduce"][3]) == ("1.000", "100 %")
    assert re.findall(r"^-> +(\w+)", out, re.MULTILINE) == ["local_sgd"]
    assert out.endswith("relaxc run --spec local_sgd -- COMMAND\n") and "One machine" not in out


def test_without_an_option_tune_stays_in_the_default_tier_and_offers_a_faster_rung(tune: Tune) -> None:
    out = tune("--network", "5Mbps, 1ms")
    assert re.findall(r"^(->|\+) +(\w+)", out, re.MULTILINE) == [("->", "bf16"), ("+", "relax"), ("+", "local_sgd")]
    assert "`--up-to local_sgd` allows a faster plan" in prose(out)
    assert out.endswith("relaxc run --spec bf16 -- COMMAND\n")


@pytest.mark.parametrize("command", [["tune"], ["run", "--", "true"]])
def test_a_misspelt_rung_is_refused_with_the_names(command: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    assert main.status([command[0], "--up-to", "late_update", *command[1:]]) == 2
    assert "(did you mean late_updates?). Give one of allreduce, bf16, four_bits, " in capsys.readouterr().err


def test_a_spec_and_a_limit_exclude_each_other(capsys: pytest.CaptureFixture[str]) -> None:
    assert main.status(["run", "--spec", "bf16", "--up-to", "fastest", "--", "true"]) == 2
    assert "can't be combined" in capsys.readouterr().err


def test_ddp_or_one_machine_alone_can_be_fastest(tune: Tune) -> None:
    assert "No allowed plan is clearly faster than DDP" in prose(tune("--network", "1000Gbps, 1us"))
    assert "One machine alone is faster" in prose(tune("--network", "1Mbps, 1ms"))


def test_an_efficiency_that_was_measured_only_with_fewer_workers_is_marked(tune: Tune) -> None:
    assert "~" not in tune("--network", "20Mbps, 1ms, per_machine=2", workers=8), "4 hosts are 4 workers"
    out = tune("--network", "20Mbps, 1ms", workers=7)
    rows = rows_of(out)
    assert [rows[name][2] for name in ("allreduce", "local_sgd")] == ["1.00", "~0.60 (0.54 to 0.67)"]
    assert rows["one machine alone"][2] == "~0.22"
    assert "An efficiency marked with ~ is extrapolated" in prose(out)


def test_the_bytes_of_a_bf16_model(tune: Tune, monkeypatch: pytest.MonkeyPatch) -> None:
    profile = profile_of([512 * 200], forward=0.05, backward=0.05)
    in_bf16 = replace(profile, parameters=tuple(replace(p, dtype="bf16") for p in profile.parameters))
    monkeypatch.setattr("relaxc.cli.predict.profile_of", lambda *options: in_bf16)
    assert rows_of(tune("--network", "20Mbps, 1ms"))["bf16"][3] == "100 %"
