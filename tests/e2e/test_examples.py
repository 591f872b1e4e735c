"""The examples run and learn something."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from code_blocks import blocks
from folders import ROOT
from ports import free_port
from torchrun import output_of, start, torchrun
from waiting import HANG

from relaxc.elastic.store import serve

EXAMPLES = ROOT / "examples"
INDEX = EXAMPLES / "README.md"


def assert_trained(text: str) -> None:
    """The accuracy is far above chance, which is 0.1."""
    accuracy = re.search(r"held-out accuracy ([\d.]+)", text)
    assert accuracy and float(accuracy[1]) > 0.6, text


def test_the_index_lists_each_example_and_quotes_the_three_steps() -> None:
    files = {path.name for path in EXAMPLES.iterdir() if path.is_file()} - {INDEX.name}
    assert set(re.findall(r"\]\((\w+\.\w+)\)", INDEX.read_text())) == files
    for block in blocks(INDEX):
        assert block.text in (EXAMPLES / ("gradients.relax" if block.language == "relax" else "train.py")).read_text()


@pytest.mark.slow
def test_the_three_steps_run_as_they_are_printed(tmp_path: Path) -> None:
    (tmp_path / "examples").symlink_to(EXAMPLES)
    commands = "".join(block.text for block in blocks(INDEX) if block.language == "sh")
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    environment = {**os.environ, "PATH": path, "PET_MASTER_PORT": str(free_port())}
    output = subprocess.check_output(
        ["bash", "-euc", commands], cwd=tmp_path, env=environment, stderr=subprocess.STDOUT, text=True, timeout=HANG
    )
    assert_trained(output)
    assert 'spec="build/gradients")' in output and "attached gradients on 2 workers" in output, output


@pytest.mark.slow
@pytest.mark.parametrize("name", ["own_collectives", "plain", "accumulate_amp_clip", "muloco", "fsdp2"])
def test_an_example_trains_with_its_printed_arguments(name: str) -> None:
    script = EXAMPLES / f"{name}.py"
    command = re.search(rf'torchrun --nproc-per-node (\d) examples/{name}\.py([^"\n]*)', script.read_text())
    assert command
    assert_trained(torchrun(script, *command[2].split(), workers=int(command[1]), imports=["sklearn.datasets"]))


@pytest.mark.slow
def test_a_loss_scale_and_clipping_also_train_with_gossip() -> None:
    script = EXAMPLES / "accumulate_amp_clip.py"
    assert_trained(torchrun(script, "--steps", "40", "--spec", "choco", imports=["sklearn.datasets"]))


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
    """Two agents on one host, as two hosts would start them."""
    command = [
        "-m", "torch.distributed.run", "--nnodes", "2", "--nproc-per-node", "1", "--rdzv-backend", "c10d",
        "--rdzv-id", "relaxed", "--rdzv-endpoint", f"127.0.0.1:{free_port()}", str(EXAMPLES / "two_hosts.py"),
        "--steps", "40",
    ]  # fmt: skip
    agents = [start(*command) for _ in range(2)]
    texts = [output_of(agent) for agent in agents]
    assert_trained("".join(texts))
    assert {m for text in texts for m in re.findall(r"rank (\d) of 2", text)} == {"0", "1"}
