"""`relaxc probe` with real workers: on loopback, and where it cannot run."""

from __future__ import annotations

import math
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from pool import Pool
from ports import free_port
from torchrun import torchrun
from waiting import HANG, until

from relaxc.cli import main
from relaxc.planner.cost.network import NUMBERS_OF_CONNECTIONS
from relaxc.planner.cost.network_file import read_network
from relaxc.probe import links

pytestmark = pytest.mark.slow

PROBE = """
from relaxc.cli.main import main
from relaxc.probe import run

run.MAX_ROUND_SECONDS, run.REDUCE_SECONDS, run.WIRE_SECONDS = 0.3, 1.0, 1.0
main()
"""
"""The command with shorter measurements."""


def start_probe(workers: int, output: Path) -> subprocess.Popen[str]:
    command = [
        sys.executable,
        "-m",
        "torch.distributed.run",
        f"--nproc-per-node={workers}",
        f"--master-port={free_port()}",
        "--no-python",
        sys.executable,
        "-c",
        PROBE,
        "probe",
        "-o",
        str(output),
    ]
    return subprocess.Popen(
        command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True,
        start_new_session=True, env={**os.environ, "OMP_NUM_THREADS": "1"},
    )  # fmt: skip


def test_three_workers_on_loopback(tmp_path: Path, tmp_path_factory: pytest.TempPathFactory) -> None:
    output = tmp_path / "cluster.json"
    script = tmp_path_factory.mktemp("script") / "probe.py"
    script.write_text(PROBE)
    out = torchrun(script, "probe", "-o", str(output), workers=3)
    network = read_network(output)
    assert (network.workers, network.per_machine) == (3, 3)
    assert network.inner == network.link and 0 < network.link.at(1 << 20) < math.inf
    assert network.reduce is not None and network.reduce.at(1 << 20) > 0
    assert 0 < network.wire.at(1 << 20) < math.inf
    assert network.connections == {}  # they matter between nodes only
    assert set(network.codec_costs) == {
        "exact", "bf16", "minmax(bits = 8, block = 512, rounding = nearest)",
        "quadratic(bits = 4, block = 32)",
    }  # fmt: skip
    for coding in network.codec_costs.values():
        assert 0 < coding.encode.at(1e6) < math.inf and 0 < coding.decode.at(1e6) < math.inf
    assert out.count("error of the fit") == 1 and out.count(f"{output}: written") == 1
    assert out.count("relaxc probe: all-reduce") == 1
    assert list(tmp_path.iterdir()) == [output]


def shares(_rank: int, _workers: int) -> tuple[dict[int, float], float]:
    before = links.segments()
    return links.connection_shares(0.2), links.lost_share(before)


def test_several_connections_are_measured_alike_on_all_workers(pool: Pool) -> None:
    first, second = pool.run(shares, 2)
    assert first == second
    relative, lost = first
    assert tuple(relative) == NUMBERS_OF_CONNECTIONS and relative[1] == 1 and min(relative.values()) > 0
    assert 0 <= lost < 1


@pytest.mark.slow  # faults/test_torchrun.py interrupts torchrun, too
def test_control_c_leaves_nothing(tmp_path: Path) -> None:
    process = start_probe(2, tmp_path / "cluster.json")
    assert process.stderr is not None
    for line in process.stderr:
        if "relaxc probe: links" in line:
            break
    os.killpg(process.pid, signal.SIGINT)  # as a terminal does
    process.communicate(timeout=HANG)
    assert process.returncode != 0 and not list(tmp_path.iterdir())
    until(lambda: not subprocess.run(["pgrep", "-f", str(tmp_path)], capture_output=True, check=False).stdout)


def test_without_torchrun_it_says_how_to_start(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    output = tmp_path / "cluster.json"
    monkeypatch.delenv("WORLD_SIZE", raising=False)
    assert main.status(["probe", "-o", str(output)]) == 2
    assert "torchrun --nnodes" in capsys.readouterr().err
    monkeypatch.setenv("WORLD_SIZE", "1")
    monkeypatch.setenv("RANK", "0")
    assert main.status(["probe", "-o", str(output)]) == 2
    assert "start at least two workers" in capsys.readouterr().err
    monkeypatch.setenv("WORLD_SIZE", "2")
    assert main.status(["probe", "-o", str(tmp_path / "absent" / "cluster.json")]) == 2
    assert "there is no folder" in capsys.readouterr().err
    assert not list(tmp_path.iterdir())
