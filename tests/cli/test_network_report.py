"""`relaxc doctor --network`: its report for invented links, and the command on real processes."""

import re
import shlex
import subprocess
import sys
from collections.abc import Callable

import pytest
from emulated_hosts import skip_without_hosts
from forked_python import forked_python
from ports import free_port
from sample_plans import profile_of
from torchrun import output_of, start_command
from waiting import HANG

from relaxc.cli.main import status
from relaxc.cli.network_report import report
from relaxc.comm.network_probe import Host, Measurement, peers_of
from relaxc.predict.network import BITS_ON_A_LINK

DOCTOR = "from relaxc.cli.main import status; raise SystemExit(status(['doctor', '--network']))"
"""It stands for `-m relaxc`, which can't reconfigure the streams of a forked Python."""
IsSlow = Callable[[int, int], bool]


def report_of(hosts: int, is_slow: IsSlow) -> list[str]:
    """A path has 200 Mbit/s and 1 ms, or 20 Mbit/s and 5 ms if `is_slow(sender, receiver)`."""

    def measure(sender: int, receiver: int) -> Measurement:
        bits, latency = (20e6, 0.005) if is_slow(sender, receiver) else (200e6, 0.001)
        return Measurement(sender, receiver, bits / BITS_ON_A_LINK, latency)

    return list(report([Host(f"node{h}", 1, [measure(peer, h) for peer in peers_of(h, hosts)]) for h in range(hosts)]))


def findings_in(lines: list[str]) -> list[str]:
    return lines[lines.index("") + 1 : -2]


@pytest.mark.parametrize("hosts", [3, 4, 5, 16])
def test_a_slow_uplink_is_blamed_on_the_sender_alone(hosts: int) -> None:
    for slow in range(hosts):
        lines = report_of(hosts, lambda sender, _, slow=slow: sender == slow)
        assert findings_in(lines) == [f"node{slow} has a slow uplink."]
        rows = [f"node{h} {20 if h == slow else 200} Mbit/s 200 Mbit/s 1 ms" for h in range(hosts)]
        assert [" ".join(line.split()) for line in lines[1 : hosts + 1]] == rows
        assert lines[-1] == f'    --hosts {hosts} --network "20 Mbit/s, 5 ms"'


@pytest.mark.parametrize(
    ("hosts", "is_slow", "findings"),
    [
        (4, lambda *_: False, ["No host is much slower than the others."]),
        (4, lambda _, receiver: receiver == 1, ["node1 has a slow downlink."]),
        (4, lambda *pair: 1 in pair, ["node1 has a slow uplink.", "node1 has a slow downlink."]),
        (4, lambda sender, _: sender > 0, [f"node{h} has a slow uplink." for h in (1, 2, 3)]),
        (2, lambda sender, _: sender == 1, ["node1 has a slow uplink, or the other host has a slow downlink."]),
        (4, lambda sender, receiver: sender // 2 != receiver // 2, ["The path from node3 to node0 is slow."]),
    ],
)
def test_the_report_names_what_is_slow(hosts: int, is_slow: IsSlow, findings: list[str]) -> None:
    assert findings_in(report_of(hosts, is_slow)) == findings


def test_two_sites_with_many_hosts_are_no_slow_hosts() -> None:
    (finding,) = findings_in(report_of(16, lambda sender, receiver: sender // 8 != receiver // 8))
    assert finding.startswith("The path from")


@pytest.mark.slow
@pytest.mark.every_case
@pytest.mark.parametrize(("hosts", "processes"), [(3, 1), (2, 8)])
def test_predict_accepts_the_measured_network(hosts: int, processes: int, monkeypatch: pytest.MonkeyPatch) -> None:
    skip_without_hosts()
    emulated = [sys.executable, "-m", "relaxc", "hosts", f"--hosts={hosts}", "--network=20Mbps", "--"]
    torchrun = [*forked_python(), "-m", "torch.distributed.run", f"--nproc-per-node={processes}", "--no-python"]
    command = [*(torchrun if processes > 1 else []), *forked_python(), "-c", DOCTOR]
    output = output_of(start_command(*emulated, "env", "-u", "GLOO_SOCKET_IFNAME", *command))
    rows = re.findall(r"\((.*)\) .*bit/s .*bit/s .*s$", output, re.MULTILINE)
    assert rows == [f"10.77.0.{host + 1}, rank {host * processes}" for host in range(hosts)]
    (options,) = re.findall(f"--hosts {hosts} --network .*", output)
    assert ("per_host=8" in options) == (processes == 8)
    profile = profile_of([1000], forward=0.05, backward=0.05, ready=[0.05])
    monkeypatch.setattr("relaxc.cli.model_options.profile_of", lambda *_: profile)
    assert status(["predict", *shlex.split(options), "--model=m", "--computation=0.1"]) == 0


def test_without_a_launcher_it_shows_how_to_start(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.delenv("RANK", raising=False)
    assert status(["doctor", "--network"]) == 2
    assert "torchrun --nnodes 2" in capsys.readouterr().err


def start_rank(rank: int, host: str, port: int, fault: str = "") -> subprocess.Popen[str]:
    """Start one of two ranks on loopback. It first runs the statement `fault`."""
    variables = f"RANK={rank} WORLD_SIZE=2 MASTER_ADDR=127.0.0.1 MASTER_PORT={port} RELAXC_HOST={host}".split()
    code = f"import os, relaxc.comm.network_probe as probe\n{fault}\n{DOCTOR}"
    return start_command("env", *variables, *forked_python(), "-c", code)


def error_of(process: subprocess.Popen[str], expected_status: int) -> str:
    output, _ = process.communicate(timeout=HANG)
    assert process.returncode == expected_status, output
    return output


@pytest.mark.slow
def test_one_host_is_a_usage_error() -> None:
    port = free_port()
    first, second = start_rank(0, "a", port), start_rank(1, "a", port)
    assert "are on one host" in error_of(first, 2)
    output_of(second)


@pytest.mark.slow
@pytest.mark.parametrize("rank", [0, 1])
def test_the_wait_for_a_missing_host_ends(rank: int) -> None:
    error = error_of(start_rank(rank, "a", free_port(), "probe.TIMEOUT /= 120"), 1)
    assert "RX0602" in error and "check that the command runs on every host" in error


@pytest.mark.slow
def test_a_host_that_ends_during_the_measurement_is_named() -> None:
    port = free_port()
    first, second = (
        start_rank(0, "a", port),
        start_rank(1, "b", port, "probe.Connection.serve = lambda *_: os._exit(0)"),
    )
    assert "lost the host at " in error_of(first, 1)
    output_of(second)
