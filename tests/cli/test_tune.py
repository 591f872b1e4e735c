"""The output of `relaxc tune`."""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import replace

import pytest
from invented_efficiencies import invent
from sample_plans import profile_of

from relaxc.cli import main

Tune = Callable[..., str]


@pytest.fixture
def tune(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Tune:
    """Runs the command for a model whose iteration takes about 0.1 s, and returns the output."""
    profile = profile_of([1000, 100_000], forward=0.05, backward=0.05, ready=[0.05, 0.05])
    monkeypatch.setattr("relaxc.cli.model_options.profile_of", lambda *options: replace(profile, estimated=False))
    invent(monkeypatch)

    def run(*options: str, workers: int = 4) -> str:
        arguments = ["tune", "--model", "m", "--sample", "s", f"--workers={workers}", *options]
        assert main.status(arguments) == 0
        return capsys.readouterr().out

    return run


def rows_of(out: str) -> dict[str, list[str]]:
    lines = [re.split(r"\s{2,}", line.lstrip("->").strip()) for line in out.split("\n\n", maxsplit=1)[0].splitlines()]
    return {name: figures for name, *figures in lines}


def prose(out: str) -> str:
    return " ".join(out.split())


def commands_of(out: str) -> list[str]:
    return re.findall(r"^    (relaxc .*)", out, re.MULTILINE)


def test_the_recommended_specs_stand_beside_ddp_and_one_host(tune: Tune) -> None:
    rows = rows_of(tune("--network", "20Mbps, 1ms"))
    assert rows.pop("plan") == ["time to a loss", "step", "efficiency", "bytes", "memory"]
    local_steps = ["late_updates", "late_signs", "late_moments"]
    assert list(rows) == ["DDP", "four_bits", "three_bits", "two_bits", *local_steps, "one host alone"]
    assert rows["late_signs"][2] == "0.75 (0.70 to 0.80)"
    assert (rows["DDP"][0], rows["DDP"][3]) == ("1.000", "100 %")


def test_tune_says_which_plan_a_run_would_take_and_names_a_much_faster_spec(tune: Tune) -> None:
    out = tune("--network", "5Mbps, 1ms")
    assert re.findall(r"^-> +(\w+)", out, re.MULTILINE) == ["three_bits"]
    assert "A run without a spec would probably take three_bits" in prose(out)
    assert re.search(r"late_updates is predicted to reach a loss \S+ times as fast .* name late_moments", prose(out))
    assert commands_of(out) == ["relaxc run -- COMMAND", "relaxc run --spec late_updates -- COMMAND"]
    assert "One host alone is faster" not in prose(out)


def test_ddp_or_one_host_alone_can_be_fastest(tune: Tune) -> None:
    out = tune("--network", "1000Gbps, 1us")
    assert "would probably stay with DDP" in prose(out) and commands_of(out) == ["relaxc run -- COMMAND"]
    assert "One host alone is faster" in prose(tune("--network", "100kbps, 1ms"))


def test_an_efficiency_that_was_measured_only_with_fewer_workers_is_marked(tune: Tune) -> None:
    assert "~" not in tune("--network", "20Mbps, 1ms, per_machine=2", workers=8), "4 hosts are 4 workers"
    out = tune("--network", "20Mbps, 1ms", workers=7)
    rows = rows_of(out)
    assert [rows[name][2] for name in ("DDP", "late_signs")] == ["1.00", "~0.60 (0.54 to 0.67)"]
    assert rows["one host alone"][2] == "~0.22"
    assert "An efficiency marked with ~ is extrapolated" in prose(out)


def test_the_bytes_of_a_bf16_model(tune: Tune, monkeypatch: pytest.MonkeyPatch) -> None:
    profile = profile_of([512 * 200], forward=0.05, backward=0.05)
    in_bf16 = replace(profile, parameters=tuple(replace(p, dtype="bf16") for p in profile.parameters))
    monkeypatch.setattr("relaxc.cli.model_options.profile_of", lambda *options: in_bf16)
    rows = rows_of(tune("--network", "20Mbps, 1ms"))
    assert rows["four_bits"][3] == "24.8 %", "about 4 of 16 bits"
