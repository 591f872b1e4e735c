"""`relaxc run` chooses a plan for the link that it finds. The links are so slow that the outcome is certain."""

from __future__ import annotations

import importlib.util
import re
import shlex
import subprocess
import sys
import threading
from collections.abc import Callable, Sequence
from pathlib import Path

import pytest
import torch
from waiting import HANG

from relaxc.build.compiler import find
from relaxc.build.runtime_library import build_runtime
from relaxc.cli.main import status
from relaxc.planner import ladder
from relaxc.tools.hosts.hosts import Hosts, Link, hosts_or_loopback

pytestmark = pytest.mark.slow

SCRIPTS = Path(__file__).with_name("ddp_scripts")
SWITCH, KEEPS = "the run switches to", "the run keeps"
ROOT = Path(__file__).resolve().parents[2]
VALUE = re.compile(
    r"\d[\d.]*(?: m?s\b| Mbit/s| steps?| bits?)?|(?<=switches to )\w+|(?<=--spec )\w+|(?<=--up-to )\w+|\.\.\."
)


def documented_lines(page: str) -> list[str]:
    """Return a pattern for each line of the log that a page shows about the choice. Figures and specs may differ."""
    text = (ROOT / page).read_text().replace("\n  ", " ")
    lines = re.findall(rf"^relaxc: ((?:iteration|{SWITCH}|{KEEPS}|`--up-to) .*)", text, re.MULTILINE)
    return [".+".join(map(re.escape, VALUE.split(line))) for line in lines]


def run_on_hosts(
    options: list[str],
    script: list[str],
    on_line: Callable[[Hosts, str], None] = lambda *_: None,
    link: str = "20Mbps, 1ms",
    prefix: Sequence[str] = (),
) -> str:
    """Run a script with its arguments under `relaxc run` on two hosts, and return the output of rank 0."""
    python = [sys.executable, str(SCRIPTS / script[0]), *script[1:]]
    command = [*prefix, sys.executable, "-m", "relaxc", "run", *options, "--", *python]
    with hosts_or_loopback(2, Link.parse(link)) as hosts:
        if hosts.link is None:
            pytest.skip(hosts.reason)
        port, output = hosts.free_port(), ""
        first = hosts.spawn(0, command, env=hosts.rendezvous(0, port), stdout=subprocess.PIPE)
        second = hosts.spawn(1, command, env=hosts.rendezvous(1, port))
        (watchdog := threading.Timer(HANG, hosts.close)).start()
        try:
            with first.stdout:
                for line in map(bytes.decode, first.stdout):
                    output += line
                    on_line(hosts, line)
            assert first.wait() == second.wait() == 0 and "reached the loss" in output, output
        finally:
            watchdog.cancel()
    print(output)
    return output


def test_without_an_option_a_training_sends_4_bits_and_logs_the_lines_of_the_documents() -> None:
    output = run_on_hosts(
        [], ["until_lines.py", SWITCH, "allows a faster plan", KEEPS, "of the time"], link="5Mbps, 1ms"
    )
    assert re.findall(rf"{SWITCH} (\w+)", output) == ["four_bits"]
    assert output.count("allows a faster plan") == 1
    for page in ("README.md", "docs/tutorial.md", "docs/how-to/run.md"):
        patterns = documented_lines(page)
        assert len(patterns) >= 2 and not [pattern for pattern in patterns if not re.search(pattern, output)], page


def test_a_training_moves_down_the_ladder_when_its_link_falls_to_a_tenth(capfd: pytest.CaptureFixture[str]) -> None:
    def slow_down(hosts: Hosts, line: str) -> None:
        if KEEPS in line:
            print(2e6, file=hosts.switch.stdin, flush=True)  # the new rate of all links

    output = run_on_hosts(["--up-to", "fastest"], ["until_lines.py", KEEPS, KEEPS], slow_down)
    options = re.findall(rf"{KEEPS} .* `(.*)` repeats this choice", output)
    rungs = [ladder.shipped().specs.index(shlex.split(option)[1]) for option in options]
    assert 0 < rungs[0] < rungs[1], output
    assert "no process on this machine" not in capfd.readouterr().err
    assert status(["run", *shlex.split(options[-1]), "--", "true"]) == 0


@pytest.mark.parametrize("options", [[], ["--spec", "late_updates"]])
def test_a_run_on_a_link_with_a_long_delay_ends_with_the_status_0(options: list[str]) -> None:
    run_on_hosts(options, ["short.py"], link="20Mbps, 400ms")


def test_a_run_that_waits_with_its_own_spec_names_a_better_one_once() -> None:
    output = run_on_hosts(["--spec", "allreduce"], ["until_lines.py", "times as fast"])
    assert len(re.findall(r"`--spec .*` is predicted to reach a loss .* times as fast", output)) == 1, output
    assert SWITCH not in output


@pytest.mark.skipif(importlib.util.find_spec("transformers") is None, reason="transformers is not installed")
def test_a_trainer_switches_evaluates_saves_and_resumes(tmp_path: Path) -> None:
    output = run_on_hosts([], ["resuming_trainer.py", str(tmp_path)])
    first, resumed = output.split("a new run\n")[1:]
    chosen = re.findall(f"{SWITCH} (\\w+) for a trial", first)[-1]
    assert f"the run goes on with {chosen}, since its checkpoint was saved with this plan" in resumed
    assert "the plan resumes at iteration" in resumed
    saved, loaded = re.search("last evaluation: (.*)", first), re.search("first evaluation: (.*)", resumed)
    assert float(loaded[1]) == pytest.approx(float(saved[1]), rel=0.01)


def test_a_worker_that_ends_delivers_the_round_that_rank_0_saves(tmp_path: Path) -> None:
    file = tmp_path / "optimizer.pt"
    run_on_hosts(["--spec", "late_updates"], ["short.py", str(file)], link="100kbps, 100ms")
    assert "state" in torch.load(file, weights_only=True)["relaxc"]


HELD_COMPILER = """#!/bin/sh
case "$*" in
    *unit.cpp*) touch {folder}/compiles object.o; until [ -e {folder}/go ]; do sleep 0.1; done ;;
    *{runtime.name}*) cp {runtime} . ;;
    *) exec {compiler} "$@" ;;
esac
"""
"""Compiles the runtime only when the file `go` exists. A real build would take minutes, so it copies the library."""


def test_no_step_waits_for_a_missing_runtime(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    compiler = tmp_path / "compiler"
    compiler.write_text(
        HELD_COMPILER.format(folder=tmp_path, runtime=build_runtime(), compiler=shlex.join(find().command))
    )
    compiler.chmod(0o755)
    # The switch of the emulated hosts is compiled too, so only the workers get the empty cache.
    variables = ["env", f"CXX={compiler}", f"RELAXC_CACHE={tmp_path / 'cache'}"]
    run_on_hosts([], ["until_files.py", str(tmp_path)], prefix=variables)
    assert SWITCH in (tmp_path / "log").read_text()
