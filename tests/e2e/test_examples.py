"""Each example runs with the commands that its docstring prints, and learns something."""

import ast
import os
import re
import signal
import subprocess
import tempfile
from contextlib import suppress
from pathlib import Path

import pytest
from code_blocks import blocks
from emulated_hosts import skip_without_hosts
from folders import ROOT
from forked_python import forked_python, search_path
from ports import free_port
from torchrun import start_command, torchrun
from waiting import HANG

from relaxc.elastic.store import serve

EXAMPLES = ROOT / "examples"
INDEX = EXAMPLES / "README.md"
SCRIPTS = sorted({path.stem for path in EXAMPLES.glob("*.py")} - {"task"})
"""The examples. task.py is their library, and tests/benchmarks/test_gpu_check.py tests the notebook."""
EXPECTED = {
    "train": {'spec="build/gradients")': 1, "attached gradients on 2 workers": 1},
    "two_hosts": {"rank 0 of 2": 1, "rank 1 of 2": 1},
    "fsdp2_membership": {"is shard 0, from iteration 0": 2, "is shard 1, from iteration 0": 2},
    "fine_tune": {"attached four_bits on 2 workers": 1},
}
"""For some examples, how often their output has a text."""
MARKS = {"fine_tune": (pytest.mark.optimized, pytest.mark.real_clock)}
"""The fine-tuning needs both cores for minutes, so beside other tests it would count as a hang."""


def printed_commands(name: str) -> str:
    """Return the lines of an example's docstring that begin with `$`, with their continuation lines."""
    docstring = ast.get_docstring(ast.parse((EXAMPLES / f"{name}.py").read_text())) or ""
    return "".join(f"{line}\n" for line in re.findall(r"^ *\$ ((?:.*\\\n)*.*)", docstring, re.MULTILINE))


def run_in_shell(commands: str) -> str:
    """Run the commands in a folder that has the files of the repository's root that they need. Return their output."""
    environment = {**os.environ, "PATH": search_path(), "PET_MASTER_PORT": str(free_port())}
    commands = commands.replace("--master-port 29500", f"--master-port {free_port()}")  # another test may use it
    # Unlike tmp_path, this folder doesn't stay. It may hold a fine-tuned model of 300 MB.
    with tempfile.TemporaryDirectory() as folder, tempfile.TemporaryFile("w+") as log:
        for name in ("examples", "ARCHITECTURE.md"):
            Path(folder, name).symlink_to(ROOT / name)
        shell = subprocess.Popen(
            ["bash", "-euc", commands], cwd=folder, env=environment, stdout=log, stderr=log, start_new_session=True
        )
        with suppress(subprocess.TimeoutExpired):
            shell.wait(HANG)
        with suppress(ProcessLookupError):
            os.killpg(shell.pid, signal.SIGTERM)  # After a failure, commands may still run in the background.
        status = shell.wait()
        log.seek(0)
        output = log.read()
    assert status == 0, output
    return output


def skip_without_model(name: str) -> None:
    pytest.importorskip("transformers")
    try:
        pytest.importorskip("huggingface_hub").hf_hub_download(name, "model.safetensors")
    except OSError as error:
        pytest.skip(f"{name} can't be downloaded: {error}")


def assert_trained(text: str) -> None:
    """The accuracy is far above chance, which is 0.1."""
    accuracy = re.search(r"held-out accuracy ([\d.]+)", text)
    assert accuracy and float(accuracy[1]) > 0.6, text


def test_the_index_lists_each_example_and_quotes_the_three_steps() -> None:
    files = {path.name for path in EXAMPLES.iterdir() if path.is_file()} - {INDEX.name}
    assert set(re.findall(r"\]\((\w+\.\w+)\)", INDEX.read_text())) == files
    for block in blocks(INDEX):
        assert block.text in (EXAMPLES / ("gradients.relax" if block.language == "relax" else "train.py")).read_text()
    assert "".join(block.text for block in blocks(INDEX) if block.language == "sh") == printed_commands("train")


@pytest.mark.parametrize("name", SCRIPTS)
def test_an_example_prints_a_command_that_runs_it(name: str) -> None:
    assert f"examples/{name}.py" in printed_commands(name), "add the command to the docstring, after a `$`"


@pytest.mark.slow
@pytest.mark.every_case
@pytest.mark.parametrize("name", [pytest.param(name, marks=MARKS.get(name, ())) for name in SCRIPTS])
def test_an_example_trains_with_its_printed_commands(name: str) -> None:
    if name == "fine_tune":
        skip_without_model("distilbert/distilgpt2")
    if name == "two_hosts":
        skip_without_hosts()
    output = run_in_shell(printed_commands(name))
    for text, count in EXPECTED.get(name, {}).items():
        assert output.count(text) == count, output
    if name == "fine_tune":
        before, with_ddp, _, with_spec = map(float, re.findall(r"held-out loss ([\d.]+)", output))
        assert max(with_ddp, with_spec) < before, output
    else:
        assert_trained(output)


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
    torchrun = [*forked_python(), "-m", "torch.distributed.run", "--nproc-per-node", "2", "--max-restarts", "1"]
    script = [str(EXAMPLES / "fsdp2_membership.py"), "--steps", "1000000"]
    with (
        start_command(*torchrun, f"--master-port={free_port()}", *script) as healthy,
        start_command(*torchrun, f"--master-port={free_port()}", *script) as faulty,
    ):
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
