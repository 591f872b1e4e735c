"""Under `relaxc run` a script is torch's own until a plan pays, can go back, and ends with a summary."""

import json
import re
import sys
from pathlib import Path

import pytest
from folders import DDP_SCRIPTS
from forked_python import forked_python
from ports import free_port
from torchrun import on_two_workers, output_of, start, start_command, torchrun


def relaxc_run(command: list[str], *options: str) -> str:
    return output_of(start("-m", "relaxc", "run", *options, "--", *command))


@pytest.mark.slow
def test_a_run_that_never_switches_has_the_bits_of_torch_without_a_compiler(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.delenv("CXX", raising=False)
    monkeypatch.setenv("RELAXC_CACHE", str(cache := tmp_path / "cache"))
    command = on_two_workers(DDP_SCRIPTS / "on_fast_link.py")
    output, of_torch = relaxc_run(command), output_of(start_command(*command))
    found, wanted = (re.findall(r"^case .*", each, re.MULTILINE) for each in (output, of_torch))
    assert found == wanted and len(found) == 5, output
    assert "case checkpoint: rank 0 writes 50%" in found
    assert "no effect" not in output and "no process on this host" not in output, output
    assert not [file for file in cache.rglob("*") if file.is_file()]


@pytest.mark.slow
def test_a_run_ends_with_its_summary_and_writes_it_into_the_report(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("CXX", "false")  # On a busy machine, the run could otherwise switch.
    monkeypatch.setenv("RELAXC_CACHE", str(tmp_path / "cache"))
    launcher = ["-m", "torch.distributed.run", f"--master-port={free_port()}", "--nproc-per-node=2"]
    command = [*forked_python(), *launcher, str(DDP_SCRIPTS / "short.py")]
    output = relaxc_run(command, "--report", str(file := tmp_path / "report.json"))
    report = json.loads(file.read_text())
    waiter = "limited by .*: it" if report["plans"][0]["bottleneck"] else "and rank 0"
    line = rf"relaxc: steps 1 to 6: torch's DDP, .* per step, {waiter} waits \d.* for the network"
    assert re.search(line, output), output
    assert [(plan["plan"], plan["steps"]) for plan in report["plans"]] == [("torch's DDP", 6)]
    assert report["other_bytes"] == 4 * (64 * 64 + 64)  # The ranks start from different weights.
    assert report["bytes"] == report["torch_bytes"] == 7 * report["other_bytes"]


@pytest.mark.slow
def test_the_summary_names_a_rank_of_trainer_that_loads_slowly(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    output = relaxc_run([sys.executable, str(DDP_SCRIPTS / "slow_loader.py")])
    assert "limited by a straggler" in output, output
    assert re.search(r"rank 1 on \S+ computes for 2 s per step, and the other ranks for 1 s", output), output


def test_a_thread_that_waits_in_the_scripts_store_holds_up_no_step() -> None:
    assert "trained" in torchrun(DDP_SCRIPTS / "waiting_thread.py")


@pytest.mark.slow
def test_trainer_and_lightning_follow_a_link_that_falls_and_recovers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    output = relaxc_run(on_two_workers(DDP_SCRIPTS / "changing_link.py", "transformers.trainer", "lightning"))
    for library in ("trainer", "lightning"):
        assert f"with_{library}: allreduce four_bits allreduce\n" in output, output
