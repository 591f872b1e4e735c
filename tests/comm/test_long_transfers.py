"""A transfer of the weights over a slow link shows its progress, counts in the summary, and accuses no rank."""

import json
import re
import subprocess
import sys
from pathlib import Path

import pytest
from emulated_hosts import skip_without_hosts
from folders import DDP_SCRIPTS
from waiting import HANG

from benchmarks.support.traffic import traffic_of
from relaxc.tools.hosts.hosts import Link, linked_hosts

pytestmark = [pytest.mark.slow, pytest.mark.real_clock]


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> tuple[str, dict, int]:
    """Return the log of both hosts, the report, and the bytes of the first host's interface. The model has 3 MB."""
    skip_without_hosts()
    folder = tmp_path_factory.mktemp("transfers")
    command = [sys.executable, "-m", "relaxc", "run", "--spec", "late_signs", "--report", str(folder / "report.json")]
    command += ["--", sys.executable, str(DDP_SCRIPTS / "long_transfers.py")]
    with linked_hosts(2, Link(1.5, 0.02)) as hosts, Path(folder, "log").open("a") as log:
        streams = {"stdout": log, "stderr": subprocess.STDOUT}
        processes = [hosts.spawn(rank, command, env=hosts.rendezvous(rank, 29500), **streams) for rank in range(2)]
        statuses, sent = [process.wait(HANG) for process in processes], traffic_of(hosts, 0).sent
    output = Path(folder, "log").read_text()
    assert statuses == [0, 0], output
    return output, json.loads(Path(folder, "report.json").read_text()), sent


@pytest.mark.parametrize("what", ["the first one sends its weights", r"consensus\(\) averages the weights.*"])
def test_a_long_transfer_says_what_it_sends_and_how_much_has_arrived(run: tuple, what: str) -> None:
    sent = [float(each) for each in re.findall(rf"{what}: (\S+) MB of 3.00 MB after ", run[0])]
    assert len(sent) > 1 and sent == sorted(sent) and 0 < sent[0] < sent[-1] <= 3, run[0]


def test_a_rank_that_only_sends_is_not_reported_as_silent(run: tuple) -> None:
    assert "in consensus() for rank" in run[0] and "does not answer" not in run[0], run[0]
    assert "must call consensus()" not in run[0], run[0]
    assert "a transfer keeps its link busy" in run[0]


def test_the_summary_has_the_bytes_of_the_start_and_of_consensus(run: tuple) -> None:
    output, report, on_link = run
    assert 6e6 < report["other_bytes"] < 6.1e6 < report["bytes"] < on_link
    assert re.search(r"The start, restarts and consensus\(\) account for 6\.\d+ MB", output)
