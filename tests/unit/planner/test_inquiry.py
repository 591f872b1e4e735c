"""The answers to a running script, and the process that gives them."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from efficiencies import invent, measurement
from waiting import HANG, until

from relaxc.planner import ladder
from relaxc.planner.inquiry import FAILED, PROGRAM, Inquiry, Question, answer
from relaxc.planner.ladder import Target, manifest_of, predict_rung
from relaxc.planner.network import network_from_rates
from relaxc.planner.profile.profile import BACKWARD_SHARE, estimated_profile
from relaxc.protocol.parameters import Parameter

LAYERS = tuple(Parameter(number, f"layer{number}", (2048, 2048), "f32") for number in range(4))


def question(**changed: Any) -> Question:
    usual = {
        "manifest": manifest_of("allreduce"), "rung": None, "limit": None, "parameters": LAYERS, "device": "cuda", "offloads": False,
        "hosts": 2, "per_host": 1, "computing": 1.0, "waiting": 1.0, "latency": 1e-4, "spare_memory": None,
        "allows_programs": True, "has_momentum": True, "ruled_out": (), "architectures": (), "passes": 1.0,
    }  # fmt: skip
    return Question(**usual | changed)


def test_passes_within_no_sync_do_not_lower_the_inferred_rate() -> None:
    profile = estimated_profile(LAYERS, 1.0, "cuda", backward=BACKWARD_SHARE / 8)
    step = predict_rung(
        "allreduce", manifest_of("allreduce"), Target(profile, network_from_rates(1e9, 1e-4, 1), 2)
    ).step
    assert answer(question(waiting=step - 1.0, passes=8.0)).rate == pytest.approx(1e9, rel=0.02)


@pytest.mark.parametrize(
    ("hosts", "words"),
    [
        (2, "with 4 workers, .* was 0.96 to 0.99. Your"),
        (6, "with 4 workers, .* was 0.96 to 0.99, and more workers usually lower it"),
        (16, "with 4 to 16 workers, .* was 0.95 to 0.99. Your"),
    ],
)
def test_the_log_gives_only_measured_efficiencies(monkeypatch: pytest.MonkeyPatch, hosts: int, words: str) -> None:
    """The choice takes these values for 1.00, and interpolates between the numbers of workers."""
    invent(monkeypatch, measurement("local_sgd", 0.95, workers=16), local_sgd=(0.96, 0.99))
    assert re.search(words, answer(question(hosts=hosts, waiting=50.0)).description)


@pytest.mark.parametrize(("spec", "words"), [("local_sgd", "was 0.70 to 0.80. Your"), ("moniqua", "more workers")])
def test_the_log_counts_the_processes_if_a_host_is_not_one_worker(
    monkeypatch: pytest.MonkeyPatch, spec: str, words: str
) -> None:
    """The efficiencies are for 4 workers. The codec of `moniqua` makes each of the 8 processes a worker."""
    invent(monkeypatch, rungs=("allreduce", spec), moniqua=(0.8,))
    assert words in answer(question(hosts=2, per_host=4, waiting=50.0)).description


def test_the_default_tier_ends_at_four_bits_and_offers_a_much_faster_rung() -> None:
    best = answer(question(rung=0, limit=ladder.shipped().limit(), waiting=30.0))
    assert best.name == "quickstart"
    assert best.description.startswith("gradients are sent in 4 bits") and "efficiency" not in best.description
    name = re.match(r"`--up-to (\w+)` allows a faster plan, in which each worker steps with its own", best.offer)[1]
    assert re.search(r"a step is predicted to take .* efficiency .* was 0\.\d+ to [\d.]+", best.offer)
    allowed = answer(question(rung=0, limit=ladder.shipped().limit(name), waiting=30.0))
    assert allowed.name == name and not allowed.offer and allowed.description in best.offer


def test_a_rung_beyond_the_limit_is_not_offered_for_a_small_gain_or_to_a_script_that_it_cannot_train() -> None:
    default = {"rung": 0, "limit": ladder.shipped().limit()}
    assert not answer(question(**default, waiting=0.5)).offer
    assert not answer(question(**default, waiting=30.0, allows_programs=False)).offer


@pytest.mark.parametrize(("hosts", "computing", "waiting"), [(4, 0.3, 0.015), (2, 0.1, 0.01)])
def test_the_run_switches_only_for_a_gain_over_its_measured_step(hosts: int, computing: float, waiting: float) -> None:
    """NCCL is much faster than the planner's model of an all-reduce, so that model makes each rung look like a gain."""
    large = tuple(Parameter(number, f"layer{number}", (8192, 8192), "f32") for number in range(12))
    asked = question(rung=0, parameters=large, hosts=hosts, per_host=8, computing=computing, waiting=waiting)
    best = answer(asked)
    assert (best.name, best.gain, best.offer) == ("allreduce", 1.0, "")


@pytest.mark.slow
def test_files_in_the_working_directory_hide_no_module(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "signal.py").write_text("raise ImportError('a file of the user')")
    monkeypatch.setattr(sys, "path", [str(Path(entry).resolve()) for entry in sys.path])
    monkeypatch.chdir(tmp_path)
    inquiry = Inquiry(question())
    assert until(lambda: inquiry.answer) == answer(question())


def test_a_full_disk_gives_a_failed_answer_and_no_error(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("relaxc.planner.inquiry.TemporaryFile", lambda: open("/dev/full", "r+b", buffering=0))  # noqa: PTH123, SIM115
    failed = Inquiry(question()).answer
    assert failed.rung == FAILED and "No space left" in failed.error


def test_the_process_kills_itself_if_its_worker_is_gone() -> None:
    command = [sys.executable, "-c", PROGRAM.format(parent=os.getppid())]
    with subprocess.Popen(command, stdin=subprocess.PIPE, process_group=0) as process:
        assert process.wait(HANG) == -signal.SIGKILL
