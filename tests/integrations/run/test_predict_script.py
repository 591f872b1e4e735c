"""`relaxc predict` measures an unchanged script on one machine, ends it, and predicts several machines."""

import os
import re
import signal
import sys
from pathlib import Path
from typing import Any

import pytest
from folders import DDP_SCRIPTS, DEEPSPEED_SCRIPTS, FSDP_SCRIPTS
from forked_python import forked_python
from invented_efficiencies import invent
from launches import launch as run_sharded
from ports import free_port
from sample_plans import profile_of
from torchrun import on_two_workers, start
from torchscript import needs_torchscript
from waiting import HANG, until
from zero_runs import with_deepspeed

from relaxc.base.units import TIMES
from relaxc.cli.main import status
from relaxc.predict.script_profile import ScriptProfile

SCRIPT = str(DDP_SCRIPTS / "to_predict.py")
PREDICT = ["predict", "--network", "1Mbps, 1ms", "--hosts", "2"]


@pytest.fixture(autouse=True)
def _in_an_empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def predict(*command: str, habits: str = "", options: tuple[str, ...] = (), code: int = 0) -> str:
    """Predict the command, check that it has ended without a trace, and return the output."""
    process = start("-m", "relaxc", *PREDICT, *options, "--", f"HABITS={habits}", *command)
    output, _ = process.communicate(timeout=HANG)
    print(output)
    assert process.returncode == code and "Traceback" not in output and "no effect so far" not in output
    assert not Path("saved").exists(), "a handler of the script has run"
    if command[0] == sys.executable:  # `relaxc predict` can't wait for the end of a fork, which is no descendant.
        assert not [file for file in Path().glob("*.pid") if Path("/proc", file.stem).exists()]
    return " ".join(output.split())


def with_two_processes(habits: str, code: int = 0) -> str:
    return predict(*on_two_workers(SCRIPT), habits=habits, code=code)


def with_zero(habits: str, code: int = 0) -> str:
    with with_deepspeed():
        return predict(*on_two_workers(DEEPSPEED_SCRIPTS / "to_predict.py", "shims"), habits=habits, code=code)


def commands_of(output: str) -> list[str]:
    """Return the options of each command that the output advises."""
    return [options.strip() for options in re.findall(r" relaxc run((?: --\w+ [\w=]+)*) -- COMMAND", output)]


def step_of_torch(output: str) -> float:
    """Return the seconds by which the row of torch's own exchange exceeds the row of one machine."""
    rows = re.search(r"(?:DDP|hybrid sharding) 1.000 (\S+) (\w+) .*? one host alone \S+ (\S+) (\w+)", output)
    assert rows is not None
    of_torch, alone = (float(rows[n]) * {"s": 1, "ms": 1e-3, "us": 1e-6}[rows[n + 1]] for n in (1, 3))
    return of_torch - alone


@pytest.mark.slow
def test_one_process_without_a_wrapper_gets_an_answer_with_its_condition() -> None:
    output = predict(sys.executable, SCRIPT, habits="accumulate two_models two_optimizers checkpoint")
    assert re.search(r"step 6 2 hosts would ", output)
    assert "This holds only if the script uses DDP" in output and "start two processes" in output
    assert "20,000 trained parameters, 1 process on cpu" in output and "exchanges the gradients" not in output


@pytest.mark.parametrize(
    ("network", "changes", "answer", "commands"),
    [
        ("100Gbps, 1us", {}, r"would pay off: with `relaxc run` they .* alone, and no faster than with DDP\.", [""]),
        ("50Mbps", {}, r"would pay off: with `relaxc run` they .* alone, and \S+ times as fast as with DDP\.", [""]),
        ("3Mbps", {}, r"would pay off only with a named spec: .* --spec late_.*", ["", "--spec late"]),
        ("3Mbps", {"suits_local_steps": False}, r"would not pay off: with `relaxc run` they .* 0\.\d+ times .*", [""]),
        ("50Mbps", {"is_sharded": True, "has_one_replica": True}, r".* with hybrid sharding\.", ["--shards host"]),
    ],
)
def test_the_output_begins_with_its_answer(
    network: str,
    changes: dict[str, bool],
    answer: str,
    commands: list[str],
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    """The script has 101,000 parameters, and its step takes 0.1 s."""
    profile = profile_of([1000, 100_000], forward=0.05, backward=0.05, ready=[0.05, 0.05])
    measured = ScriptProfile(profile=profile, is_wrapped=True, **{"suits_local_steps": True} | changes)
    monkeypatch.setattr("relaxc.cli.predict.measure_script", lambda *_: (measured, 0))
    invent(monkeypatch)
    assert status([*PREDICT, "--network", network, "--", "true"]) == 0
    first, table, rest = (" ".join(part.split()) for part in capsys.readouterr().out.strip().split("\n\n", 2))
    assert re.fullmatch(f"2 hosts {answer}", first.partition(" This assumes that the global batch")[0]), first
    assert "one host alone" in table and [each.split("_")[0] for each in commands_of(rest)] == commands
    assert ("late_" in table) == measured.suits_local_steps


def output_for(network: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], **facts: Any) -> str:
    """Predict a script with 0.4 MB of gradients, whose step takes 0.1 s."""
    profile = profile_of([1000, 100_000], forward=0.05, backward=0.05, ready=[0.05, 0.05])
    measured = ScriptProfile(profile=profile, is_wrapped=True, **facts)
    monkeypatch.setattr("relaxc.cli.predict.measure_script", lambda *_: (measured, 0))
    assert status([*PREDICT, "--network", network, "--", "true"]) == 0
    return " ".join(capsys.readouterr().out.split())


@pytest.mark.parametrize(
    ("network", "steps", "commands"),
    [("20Mbps", 3, [""]), ("0.2Mbps", 3, [""]), ("0.1Mbps", 3, ["", "--spec two_bits"])],
)
def test_the_first_steps_of_automatic_mode_have_a_price(
    network: str, steps: int, commands: list[str], monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    output = output_for(network, monkeypatch, capsys)
    count, amount, unit = re.search(r"at least (\d) steps with DDP, which take (\S+) (m?s)", output).groups()
    assert (int(count), commands_of(output)) == (steps, commands)
    assert float(amount) * TIMES[unit] == pytest.approx(steps * (step_of_torch(output) + 0.1), rel=0.01)


@pytest.mark.parametrize(("before_calls", "milliseconds"), [(0.0, 172), (0.3, 142)])
def test_only_the_computing_before_a_collective_hides_an_exchange(
    before_calls: float, milliseconds: int, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """The exchange of late_updates takes 70 ms, and the collective has a latency of 2 ms."""
    calls = {"calls": ["all_gather at transformers/trainer.py"], "before_calls": before_calls}
    output = output_for("2Mbps, 1ms", monkeypatch, capsys, suits_local_steps=True, **calls)
    assert int(re.search(r"late_updates \S+ (\d+) ms", output)[1]) == pytest.approx(milliseconds, abs=3)
    assert "average_tokens_across_devices=False" in output and "Without them, a step of late_" in output


def test_many_collectives_get_one_sentence(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    calls = [f"all_gather at trl/dpo.py:{line} in a subclass of Trainer" for line in range(15)]
    output = output_for("2Mbps, 1ms", monkeypatch, capsys, calls=calls)
    assert re.search(r"blocks in 15 collective calls per step, for at least 3\d\S* ms per step: all_gather at", output)
    assert output.count("trl/dpo.py") == output.count("ElasticCallback") == 1 and "average_tokens" not in output


@pytest.mark.slow
def test_each_blocking_collective_of_all_steps_is_named() -> None:
    line = Path(SCRIPT).read_text().splitlines().index("        dist.all_reduce(torch.ones(1))") + 1
    for habits in ("logs", "logs fsdp"):
        calls = re.findall(
            r"blocks in 1 collective call per step, .*? per step: (.*?)\. Make", with_two_processes(habits)
        )
        assert calls == [f"all_reduce at to_predict.py:{line}"]


def test_shards_for_a_script_that_does_not_shard_get_a_note(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    measured = ScriptProfile(profile=profile_of([1000]), is_wrapped=True)
    monkeypatch.setattr("relaxc.cli.predict.measure_script", lambda *_: (measured, 0))
    assert status([*PREDICT, "--shards", "2", "--", "true"]) == 0
    output = " ".join(capsys.readouterr().out.split())
    assert "--shards has no effect" in output and commands_of(output) == [""]


@pytest.mark.slow
def test_with_muon_the_prediction_goes_no_lower_than_the_run() -> None:
    assert "would probably pick two_bits" in with_two_processes("")
    output = with_two_processes("muon")
    assert "would probably pick four_bits" in output and "two_bits" not in output
    assert "goes no lower than four_bits, since the script has the optimizer Muon" in output


@pytest.mark.slow
def test_the_broadcast_of_the_buffers_counts_unless_the_script_ends_it() -> None:
    """Gloo sends the 0.5 MB from both processes of the first host, which takes 8.6 s at 1 Mbit/s."""
    with_broadcast, without = with_two_processes("mask"), with_two_processes("mask own_buffers")
    assert step_of_torch(with_broadcast) - step_of_torch(without) == pytest.approx(8.6, abs=0.1)
    assert with_broadcast.count("DDP broadcasts 0.50 MB of buffers") == 1 and "DDP broadcasts" not in without
    assert "DDP broadcasts 0.50 MB of buffers" in predict(sys.executable, SCRIPT, habits="mask")


@pytest.mark.slow
def test_torchrun_ends_without_a_word() -> None:
    output = predict(
        sys.executable, "-m", "torch.distributed.run", "--nproc-per-node=2", f"--master-port={free_port()}", SCRIPT
    )
    assert "2 processes on cpu" in output and "Assumed: 1 Mbit/s, 1 ms, 2 per host" in output
    assert "SIG" not in output and "This holds only" not in output


@pytest.mark.slow
@pytest.mark.parametrize(
    ("habits", "exchanges"),
    [("accumulate", "3"), ("accumulate no_sync compile", ""), ("two_models two_optimizers", "")],
)
def test_each_exchange_of_ddp_counts(habits: str, exchanges: str) -> None:
    assert "".join(re.findall(r"exchanges the gradients (\S+) times", with_two_processes(habits))) == exchanges


@pytest.mark.slow
def test_a_flat_mesh_becomes_a_replica_on_each_machine_and_each_command_trains() -> None:
    habits, slow_link = "fsdp accumulate two_optimizers", ("--network", "1kbps")  # Local steps pay on any machine.
    output = predict(*on_two_workers(SCRIPT), habits=habits, options=slow_link)
    assert "10,000 trained parameters, 2 processes on cpu. A step exchanges the gradients 3 times" in output
    default, _, local = commands_of(output)
    assert default == "--shards host" and local.startswith("--shards host --spec late_")
    for options in (default, local):
        found = run_sharded(options, "torch._dynamo", FSDP_SCRIPTS / "plain.py", ["flat"])["flat"]
        assert "error" not in found and "no effect" not in found["output"], found


@pytest.mark.slow
def test_parameters_that_a_loader_has_replaced_count_as_sharded() -> None:
    output = with_two_processes("fsdp replaced")
    assert "10,000 trained parameters" in output and commands_of(output)[0] == "--shards host"


@pytest.mark.slow
def test_a_mesh_that_shards_cannot_split_gets_the_setting_for_replicas() -> None:
    output = with_two_processes("mesh_dims")
    assert "data_parallel_replicate_degree" in output and "--shards" not in output


@pytest.mark.slow
@pytest.mark.parametrize("habits", ["own_optimizer", pytest.param("scripted", marks=needs_torchscript)])
def test_a_spec_is_not_offered_to_a_script_that_may_refuse_it(habits: str) -> None:
    output = predict(*forked_python(), SCRIPT, habits=habits)
    assert set(commands_of(output)) == {""} and "late_" not in output and "low_rank" not in output


@pytest.mark.slow
def test_no_named_spec_is_offered_for_a_model_of_replicate() -> None:
    output = predict(*on_two_workers(SCRIPT), habits="replicate", options=("--network", "1kbps"))
    assert commands_of(output) == [""] and "late_" not in output


@pytest.mark.slow
@pytest.mark.parametrize("habits", ["in_16_bits", "in_16_bits fsdp", "builtin_hook"])
def test_gradients_that_torch_sends_in_16_bits_count_so(habits: str) -> None:
    """At 1 kbit/s, gradients in 32 bits would take at least 320 s, and the measured step hardly matters."""
    output = predict(*on_two_workers(SCRIPT), habits=habits, options=("--network", "1kbps"))
    assert step_of_torch(output) < 300


@pytest.mark.slow
@pytest.mark.parametrize("habits", ["1", "3 bf16 adam"])
def test_zero_is_predicted_with_a_replica_on_each_host(habits: str) -> None:
    """A step has two passes, and updates two groups of parameters. ZeRO takes no spec with local steps."""
    output = with_zero(habits)
    assert "2,343 trained parameters, 2 processes on cpu. Assumed" in output and "This holds only" not in output
    assert "with `relaxc run --shards host`" in output and "--spec" not in output


@pytest.mark.slow
@pytest.mark.parametrize(
    ("habits", "reason"),
    [
        ("by_hand", "exchanges its gradients by hand"),
        ("bypass", "exchanges its gradients by hand"),
        ("inner_fsdp", "outermost module of fully_shard"),
        ("fsdp1", r"FSDP1\) = help: .*fsdp_version: 2"),
        ("megatron", "Megatron"),
        ("own_spec", "names a spec itself"),
        ("powersgd", "communication hook powerSGD_hook"),
        ("subgroup", "communication hook averages over only 1 of the 2 ranks"),
        ("sparse", "sparse gradients"),
        ("0", "DeepSpeed, but ZeRO doesn't shard"),
        ("3 plusplus", r"ZeRO\+\+"),
    ],
)
def test_a_script_that_a_run_would_not_speed_up_gets_no_figures(habits: str, reason: str) -> None:
    output = (with_zero if habits[0].isdecimal() else with_two_processes)(habits, code=1)
    assert re.search(rf"RX0491\]: `relaxc run` would not speed up this script: .*{reason}", output)
    assert "times as fast" not in output


@pytest.mark.slow
def test_the_options_describe_larger_machines() -> None:
    output = predict(*forked_python(), SCRIPT, options=("--network", "1Mbps, per_host=8", "--hosts", "3"))
    assert "3 hosts would" in output and "1 Mbit/s, 50 us, 8 per host" in output


@pytest.mark.slow
@pytest.mark.parametrize(("name", "processes"), [("with_trainer", "1 process"), ("with_lightning", "2 processes")])
def test_frameworks_are_measured(name: str, processes: str) -> None:
    text = (
        (DDP_SCRIPTS / f"{name}.py").read_text().replace('ddp_backend="gloo", ', "").replace("(True, 4)", "(True, 50)")
    )
    Path("train.py").write_text(text.replace("max_steps=7", "max_steps=50"))
    output = predict(sys.executable, "train.py")
    assert f"161 trained parameters, {processes} on cpu." in output and "The script blocks" not in output
    assert ("start two to see them" in output) == (processes == "1 process")


@pytest.mark.slow
@pytest.mark.parametrize("processes", [1, 2])
def test_the_gather_of_trainer_is_named_also_with_one_process(processes: int) -> None:
    text = (DDP_SCRIPTS / "with_trainer.py").read_text().replace("x, labels):", "x, labels, **loss_arguments):")
    text = text.replace("max_steps=7", "max_steps=50").replace('ddp_backend="gloo", ', "")
    Path("train.py").write_text(text)
    command = on_two_workers("train.py", "transformers.trainer")
    output = predict(*(command if processes == 2 else [*forked_python("transformers.trainer"), "train.py"]))
    (named,) = re.findall(r"blocks in 1 collective call per step, .*? per step: (.*?)=False", output)
    assert re.fullmatch(
        r"all_gather\w* at transformers/trainer.py(:\d+ in \S+)?\. Give Trainer average_tokens_across_devices", named
    )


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
        ([*PREDICT[:3], "--", "touch", "ran"], "give either --hosts or --workers"),
        (["predict", "--hosts", "2", "--", "touch", "ran"], "for example --network"),
        ([*PREDICT, "--spec", "bf61", "--", "touch", "ran"], "the library has no spec"),
        ([*PREDICT, "--worker-per", "process", "--", "touch", "ran"], "unrecognized arguments: --worker-per"),
        ([*PREDICT, "--network", "fast", "--", "touch", "ran"], "RX0440"),
        ([*PREDICT, "--", "sbatch", "job.sh"], "measures on this host"),
    ],
)
def test_wrong_options_are_refused_before_the_command_starts(
    arguments: list[str], message: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert status(arguments) != 0
    assert message in capsys.readouterr().err and not Path("ran").exists()
