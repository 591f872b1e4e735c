"""`relaxc run` autotunes a plan for the link that it finds. The links are so slow that the outcome is certain."""

import importlib.util
import re
import shlex
import subprocess
import sys
import threading
from collections.abc import Sequence
from pathlib import Path

import pytest
import torch
from emulated_hosts import skip_without_hosts
from folders import DDP_SCRIPTS, ROOT
from forked_python import forked_python
from held_compiler import with_empty_cache
from waiting import HANG

from relaxc.cli.main import status
from relaxc.tools.hosts.hosts import Link, linked_hosts

pytestmark = [pytest.mark.slow, pytest.mark.optimized]  # The autotuner times the kernels.

SWITCH, KEEPS = "the run switches to", "the run keeps"
VALUE = re.compile(
    r"\d[\d.]*(?: m?s\b| Mbit/s| steps?| bits?)?|(?<=switches to )\w+|(?<=--spec )\w+|four_bits|three_bits|two_bits|\.\.\."
)


def documented_lines(page: str) -> list[str]:
    """Return a pattern for each line of the log that a page shows about autotuning. Figures and specs may differ."""
    text = (ROOT / page).read_text().replace("\n  ", " ")
    lines = re.findall(rf"^relaxc: ((?:step \d+:|{KEEPS}|`--spec) .*)", text, re.MULTILINE)
    return [".+".join(map(re.escape, VALUE.split(line))) for line in lines]


def run_on_hosts(
    options: list[str],
    script: list[str],
    link: str = "20Mbps, 1ms",
    prefix: Sequence[str] = (),
) -> str:
    """Run a script with its arguments under `relaxc run` on two hosts, and return the output of rank 0."""
    python = [*forked_python(), str(DDP_SCRIPTS / script[0]), *script[1:]]
    command = [*prefix, sys.executable, "-m", "relaxc", "run", *options, "--", *python]
    skip_without_hosts()
    with linked_hosts(2, Link.parse(link)) as hosts:
        port = hosts.free_port()
        first = hosts.spawn(0, command, env=hosts.rendezvous(0, port), stdout=subprocess.PIPE)
        second = hosts.spawn(1, command, env=hosts.rendezvous(1, port))
        (watchdog := threading.Timer(HANG, hosts.close)).start()
        try:
            with first.stdout:
                output = first.stdout.read().decode()
            assert first.wait() == second.wait() == 0 and "reached the loss" in output, output
        finally:
            watchdog.cancel()
    print(output)
    return output


@pytest.mark.real_clock
def test_a_default_run_quantizes_its_gradients_and_logs_the_lines_of_the_documents() -> None:
    output = run_on_hosts([], ["until_lines.py", SWITCH, KEEPS, "times as fast", "of the time"], link="5Mbps, 1ms")
    assert re.findall(rf"{SWITCH} (\w+)", output) == ["two_bits"]
    assert output.count("times as fast") == 1
    summary = r"steps \d+ to \d+: two_bits, .*, limited by .* for slower ranks, and sends at \S+ \w*bit/s"
    assert re.search(summary, output)
    assert status(["run", *shlex.split(re.findall("`(.*)` may reach a loss", output)[0]), "--", "true"]) == 0
    for page in ("docs/tutorial.md", "docs/how-to/run.md"):
        patterns = documented_lines(page)
        assert len(patterns) >= 2 and not [pattern for pattern in patterns if not re.search(pattern, output)], page


@pytest.mark.real_clock
def test_a_run_that_waits_for_its_buffers_is_limited_by_the_network() -> None:
    """Rank 0 hardly waits in the broadcast, and the plan's own messages take a tenth of its time."""
    output = run_on_hosts(["--spec", "two_bits"], ["until_lines.py", "of buffers"], prefix=["env", "MASK_BYTES=200000"])
    assert output.count("DDP broadcasts 0.20 MB of buffers") == 1
    assert re.search(r"steps 1 to \d+: two_bits, .*, limited by the network", output)


@pytest.mark.parametrize("options", [[], ["--spec", "late_updates"]])
def test_a_run_on_a_link_with_a_long_delay_ends_with_the_status_0(options: list[str]) -> None:
    run_on_hosts(options, ["short.py"], link="20Mbps, 400ms")


@pytest.mark.skipif(importlib.util.find_spec("transformers") is None, reason="transformers is not installed")
def test_a_trainer_switches_evaluates_saves_and_resumes(tmp_path: Path) -> None:
    output = run_on_hosts([], ["resuming_trainer.py", str(tmp_path)])
    first, resumed = output.split("a new run\n")[1:]
    assert SWITCH in first and SWITCH in resumed
    assert "relaxc" not in torch.load(next(tmp_path.glob("*/optimizer.pt")), weights_only=True)
    saved, loaded = re.search("last evaluation: (.*)", first), re.search("first evaluation: (.*)", resumed)
    assert float(loaded[1]) == pytest.approx(float(saved[1]), rel=0.01)


def test_a_worker_that_ends_delivers_the_round_that_rank_0_saves(tmp_path: Path) -> None:
    file = tmp_path / "optimizer.pt"
    run_on_hosts(["--spec", "late_updates"], ["short.py", str(file)], link="100kbps, 100ms")
    assert "state" in torch.load(file, weights_only=True)["relaxc"]


def test_a_run_goes_on_with_ddp_if_the_ports_of_a_plan_are_blocked() -> None:
    output = run_on_hosts([], ["blocked_ports.py"])
    assert "the run stays with torch's DDP, since a plan can't connect: rank 0 can't connect to rank 1" in output


def test_no_step_waits_for_a_missing_runtime(tmp_path: Path) -> None:
    run_on_hosts([], ["until_files.py", str(tmp_path)], prefix=with_empty_cache(tmp_path))
    assert SWITCH in (tmp_path / "log").read_text()
