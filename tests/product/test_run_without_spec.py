"""`relaxc run` chooses a plan for the link that it finds. The links are so slow that the outcome is certain."""

from __future__ import annotations

import re
import shlex
import subprocess
import sys
import threading
from collections.abc import Callable
from pathlib import Path

import pytest
from waiting import HANG

from relaxc.cli.main import status
from relaxc.planner import ladder
from relaxc.tools.hosts.hosts import Hosts, Link, hosts_or_loopback

pytestmark = pytest.mark.slow

SCRIPT = Path(__file__).with_name("ddp_scripts") / "until_lines.py"
SWITCH = "the run switches to"
ROOT = Path(__file__).resolve().parents[2]
VALUE = re.compile(r"\d[\d.]*(?: ms| Mbit/s)?|late_gradients|\.\.\.")


def documented_lines(page: str) -> list[str]:
    """Return a pattern for each line of the log that a page shows about the choice. Figures and specs may differ."""
    text = (ROOT / page).read_text().replace("\n  ", " ")
    lines = re.findall(rf"^relaxc: ((?:iteration|{SWITCH}) .*)", text, re.MULTILINE)
    return [".+".join(map(re.escape, VALUE.split(line))) for line in lines]


def run_on_hosts(link: str, options: list[str], awaited: list[str], on_line: Callable[[Hosts, str], None]) -> str:
    """Run the script under `relaxc run` on two hosts, and return the output of rank 0."""
    command = [sys.executable, "-m", "relaxc", "run", *options, "--", sys.executable, str(SCRIPT), *awaited]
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


def test_a_training_moves_down_the_ladder_when_its_link_falls_to_a_tenth(capfd: pytest.CaptureFixture[str]) -> None:
    def slow_down(hosts: Hosts, line: str) -> None:
        if SWITCH in line:
            hosts.change_rate(2)

    output = run_on_hosts("20Mbps, 1ms", [], [SWITCH, SWITCH, "of the time"], slow_down)
    for page in ("README.md", "docs/tutorial.md", "docs/how-to/run.md"):
        patterns = documented_lines(page)
        assert len(patterns) >= 2 and not [pattern for pattern in patterns if not re.search(pattern, output)], page
    options = re.findall(rf"{SWITCH} .* of DDP's bytes, has an efficiency of .* `(.*)` repeats this choice", output)
    rungs = [ladder.shipped().rungs.index(shlex.split(option)[1]) for option in options]
    assert 0 < rungs[0] < rungs[1], output
    assert "no process on this machine" not in capfd.readouterr().err
    assert status(["run", *shlex.split(options[-1]), "--", "true"]) == 0


def test_a_run_that_waits_with_its_own_spec_names_a_better_one_once() -> None:
    output = run_on_hosts("20Mbps, 1ms", ["--spec", "allreduce"], ["times as fast"], lambda *_: None)
    assert len(re.findall(r"`--spec .*` should reach a loss .* times as fast", output)) == 1, output
    assert SWITCH not in output
