"""The examples run for 40 steps and learn something."""

from __future__ import annotations

import os
import re
import signal
import subprocess

import pytest
from ports import free_port
from torchrun import ROOT, output_of, start, torchrun

from relaxc.elastic.store import serve

EXAMPLES = ROOT / "examples"


def assert_trained(text: str) -> None:
    """The accuracy after 40 steps of two workers is far above chance, which is 0.1."""
    accuracy = re.search(r"held-out accuracy ([\d.]+)", text)
    assert accuracy and float(accuracy[1]) > 0.6, text


LOOPS = {
    "accumulate_amp_clip.py": ("--spec", "choco"),
    "muloco.py": (),
    "plain.py": ("--spec", "local_sgd"),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", list(LOOPS))
def test_an_example_trains(name: str) -> None:
    assert_trained(torchrun(EXAMPLES / name, "--steps", "40", *LOOPS[name], imports=["sklearn.datasets"]))


@pytest.mark.slow
def test_a_sharded_model() -> None:
    assert_trained(torchrun(EXAMPLES / "fsdp2.py", "--steps", "40", workers=4))


def attached_shards(agent: subprocess.Popen[str]) -> dict[int, tuple[int, int]]:
    """Read the output of a replica until both ranks have attached. Return their process ids and first iterations."""
    assert agent.stdout is not None
    shards, text = {}, ""
    while len(shards) < 2:
        text += (line := agent.stdout.readline())
        assert line, text
        for pid, shard, iteration in re.findall(r"process (\d+) is shard (\d), from iteration (\d+)", line):
            shards[int(shard)] = int(pid), int(iteration)
    return shards


@pytest.mark.slow
def test_torchrun_brings_back_a_sharded_replica(monkeypatch: pytest.MonkeyPatch) -> None:
    store = serve(0)
    monkeypatch.setenv("STORE", f"127.0.0.1:{store.port}")
    command = [
        "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "2", "--max-restarts", "1",
        str(EXAMPLES / "fsdp2_membership.py"), "--steps", "1000000",
    ]  # fmt: skip
    with start(*command) as healthy, start(*command) as faulty:
        try:
            attached_shards(healthy)
            pid, before = attached_shards(faulty)[1]
            os.kill(pid, signal.SIGKILL)
            again = attached_shards(faulty)
            assert again[0][1] == again[1][1] > before
            assert healthy.poll() is None
        finally:
            healthy.terminate()
            faulty.terminate()


@pytest.mark.slow
def test_a_sharded_replica_finishes_a_run(monkeypatch: pytest.MonkeyPatch) -> None:
    store = serve(0)
    monkeypatch.setenv("STORE", f"127.0.0.1:{store.port}")
    launcher = ["-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "2"]
    assert_trained(output_of(start(*launcher, str(EXAMPLES / "fsdp2_membership.py"), "--steps", "40")))


@pytest.mark.slow
def test_two_hosts() -> None:
    """Two agents on one machine, as two hosts would start them."""
    command = [
        "-m", "torch.distributed.run", "--nnodes", "2", "--nproc-per-node", "1", "--rdzv-backend", "c10d",
        "--rdzv-id", "relaxed", "--rdzv-endpoint", f"127.0.0.1:{free_port()}", str(EXAMPLES / "two_hosts.py"),
        "--steps", "40",
    ]  # fmt: skip
    agents = [start(*command) for _ in range(2)]
    texts = [output_of(agent) for agent in agents]
    assert_trained("".join(texts))
    assert {m for text in texts for m in re.findall(r"rank (\d) of 2", text)} == {"0", "1"}
