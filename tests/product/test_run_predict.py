"""`relaxc run --predict` measures an unchanged script on one machine, ends it, and predicts several machines."""

from __future__ import annotations

import os
import re
import signal
import sys
from pathlib import Path

import pytest
from ports import free_port
from torchrun import output_of, start
from waiting import HANG, until

from relaxc.cli.main import status
from relaxc.planner.ranking import RECOMMENDED

SCRIPTS = Path(__file__).with_name("ddp_scripts")
SCRIPT = str(SCRIPTS / "to_predict.py")
PREDICT = ["run", "--predict", "1Mbps, 1ms", "--hosts", "2"]


@pytest.fixture(autouse=True)
def _in_an_empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def predict(*command: str, habits: str = "", options: tuple[str, ...] = ()) -> str:
    """Predict Python with the arguments `command`, check that it has ended without a trace, and return the output."""
    output = output_of(start("-m", "relaxc", *PREDICT, *options, "--", f"HABITS={habits}", sys.executable, *command))
    assert "Traceback" not in output and "no effect" not in output, output
    assert not Path("saved").exists(), "a handler of the script has run"
    assert not [file for file in Path().glob("*.pid") if Path("/proc", file.stem).exists()]
    print(output)
    return " ".join(output.split())


def with_two_processes(habits: str) -> str:
    return predict(str(SCRIPTS / "launch.py"), SCRIPT, "torch._dynamo", habits=habits)


def test_a_script_without_ddp_gets_the_table_of_the_recommended_plans() -> None:
    output = predict(SCRIPT, habits="accumulate two_models two_optimizers checkpoint")
    assert "step 6 Measured with 1 process on cpu" in output and "trains 20,000 parameters" in output
    assert "exchanges the gradients" not in output
    assert all(f" {name} " in output for name in ("DDP", *RECOMMENDED, "one machine alone"))
    assert re.search(r"2 machines reach a loss \S+ times as fast with DDP, \S+ times as fast with three_bits", output)
    assert "would probably take three_bits, which only rounds the gradients: relaxc run -- COMMAND" in output
    assert re.search(r"relaxc run --spec late_\w+ -- COMMAND$", output)


@pytest.mark.slow
def test_torchrun_ends_without_a_word() -> None:
    output = predict("-m", "torch.distributed.run", "--nproc-per-node=2", f"--master-port={free_port()}", SCRIPT)
    assert "Measured with 2 processes" in output and "2 machines over 1 Mbit/s, 1 ms, 2 per node" in output
    assert "SIG" not in output


@pytest.mark.slow
@pytest.mark.parametrize(
    ("habits", "exchanges"),
    [("accumulate", "3"), ("accumulate no_sync compile", ""), ("two_models two_optimizers", "")],
)
def test_each_exchange_of_ddp_counts(habits: str, exchanges: str) -> None:
    assert "".join(re.findall(r"exchanges the gradients (\S+) times", with_two_processes(habits))) == exchanges


@pytest.mark.slow
def test_a_flat_mesh_becomes_a_replica_on_each_machine() -> None:
    output = with_two_processes("fsdp accumulate")
    assert "trains 10,000 parameters. A step exchanges the gradients 3 times. Each replica has 2 shards" in output
    assert output.endswith("--shards host -- COMMAND")


@pytest.mark.slow
def test_the_options_describe_larger_machines() -> None:
    output = predict(SCRIPT, options=("--predict", "1Mbps, per_machine=8", "--hosts", "3"))
    assert "3 machines over 1 Mbit/s, 50 us, 8 per node" in output


@pytest.mark.slow
@pytest.mark.parametrize(("name", "processes"), [("with_trainer", "1 process "), ("with_lightning", "2 processes")])
def test_frameworks_are_measured(name: str, processes: str) -> None:
    text = (SCRIPTS / f"{name}.py").read_text().replace('ddp_backend="gloo", ', "").replace("(True, 4)", "(True, 50)")
    Path("train.py").write_text(text.replace("max_steps=7", "max_steps=50"))
    output = predict("train.py")
    assert f"Measured with {processes}" in output and "trains 161 parameters. The prediction" in output


@pytest.mark.parametrize(
    ("command", "message"),
    [
        (["true"], "no torch.optim.Optimizer has made a step"),
        (["sh", "-c", "exit 3"], "has failed with the status 3, after 0 of 7 steps"),
        pytest.param(["env", "HABITS=short", sys.executable, SCRIPT], "after 3 of the 7 steps", marks=pytest.mark.slow),
        pytest.param(["env", "HABITS=never_steps", sys.executable, SCRIPT], "without a step", marks=pytest.mark.slow),
    ],
)
def test_a_script_that_makes_too_few_steps(
    command: list[str], message: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert status([*PREDICT, "--", *command]) == 1
    assert re.search(rf"error\[RX0491\]: .*{message}", capsys.readouterr().err)


def test_a_signal_ends_the_measurement() -> None:
    process = start("-m", "relaxc", *PREDICT, "--", "sh", "-c", f"touch started; exec sleep {HANG}")
    until(Path("started").exists)
    os.kill(process.pid, signal.SIGTERM)
    output, _ = process.communicate(timeout=HANG)
    assert process.returncode == 128 + signal.SIGTERM and "RX0491" not in output


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ([*PREDICT[:3], "--", "touch", "ran"], "--predict requires --hosts"),
        (["run", "--hosts", "2", "--", "touch", "ran"], "--hosts requires --predict"),
        ([*PREDICT, "--spec", "bf16", "--", "touch", "ran"], "takes neither --spec nor --set"),
        ([*PREDICT, "--worker-per", "process", "--", "touch", "ran"], "doesn't take --worker-per"),
        ([*PREDICT, "--predict", "fast", "--", "touch", "ran"], "RX0440"),
        ([*PREDICT, "--", "sbatch", "job.sh"], "measures on this machine"),
    ],
)
def test_wrong_options_are_refused_before_the_command_starts(
    arguments: list[str], message: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert status(arguments) != 0
    assert message in capsys.readouterr().err and not Path("ran").exists()
