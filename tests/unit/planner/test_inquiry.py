"""The answers to a running script, and the process that gives them."""

from __future__ import annotations

import re
import sys
from pathlib import Path
from typing import Any

import pytest
from efficiencies import invent, invent_for_shipped_ladder
from waiting import until

from relaxc.choice.search import ask
from relaxc.planner import ladder
from relaxc.planner.inquiry import FASTEST_LINK, NOTABLE_FACTOR, Question, answer
from relaxc.planner.ladder import Target, manifest_of, predict_rung
from relaxc.planner.network import network_from_rates
from relaxc.planner.profile.profile import BACKWARD_SHARE, estimated_profile
from relaxc.protocol.parameters import Parameter

LAYERS = tuple(Parameter(number, f"layer{number}", (2048, 2048), "f32") for number in range(4))


def question(**changed: Any) -> Question:
    usual = {
        "running": 0, "parameters": LAYERS, "trace": None, "device": "cuda", "offloads": False, "hosts": 2, "per_host": 1,
        "computing": 1.0, "waiting": 1.0, "passes": 1.0, "exchanges": 1.0, "latency": 1e-4, "spare_memory": None,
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
        (2, r"with 4 workers was 0.97 \(0.96 to 0.99\). Your"),
        (16, r"with 4 workers was 0.97 \(0.96 to 0.99\), and more workers usually lower it"),
    ],
)
def test_the_log_gives_only_measured_efficiencies(monkeypatch: pytest.MonkeyPatch, hosts: int, words: str) -> None:
    """The choice extrapolates these values to more workers."""
    invent(monkeypatch, local_sgd=(0.96, 0.97, 0.99))
    assert re.search(words, answer(question(hosts=hosts, waiting=50.0)).candidates[-1].description)


@pytest.mark.parametrize(("spec", "words"), [("local_sgd", "0.80). Your"), ("moniqua", "more workers")])
def test_the_log_counts_the_processes_if_a_host_is_not_one_worker(
    monkeypatch: pytest.MonkeyPatch, spec: str, words: str
) -> None:
    """The efficiencies are for 4 workers. The codec of `moniqua` makes each of the 8 processes a worker."""
    invent(monkeypatch, rungs=("allreduce", spec), moniqua=(0.8,))
    assert words in answer(question(hosts=2, per_host=4, waiting=50.0)).candidates[-1].description


def test_the_candidates_are_the_later_rungs_with_their_traits(monkeypatch: pytest.MonkeyPatch) -> None:
    invent_for_shipped_ladder(monkeypatch)
    by_name = {each.name: each for each in answer(question(running=1, waiting=30.0)).candidates}
    assert list(by_name) == list(ladder.shipped().names[2:])
    default, delayed, local = by_name["four_bits"], by_name["late_gradients"], by_name["late_updates"]
    assert default.description.startswith("gradients are sent in 4 bits") and "efficiency" not in default.description
    assert re.search(r"a step is predicted to take .* efficiency .* was [\d.]+ \(0\.\d+ to [\d.]+\)", local.description)
    traits = [(c.has_programs, c.needs_momentum, c.has_own_weights, c.lag) for c in (default, delayed)]
    assert traits == [(False, False, False, 0), (True, True, False, 1)]
    assert (local.has_own_weights, local.lag, by_name["late_rounds"].lag) == (True, 2, 23)


def test_a_step_with_several_exchanges_pays_for_each_one(monkeypatch: pytest.MonkeyPatch) -> None:
    invent(monkeypatch, rungs=("allreduce", "bf16"))
    one, four = (answer(question(computing=n, waiting=n, passes=n, exchanges=n)) for n in (1.0, 4.0))
    assert four.rate == pytest.approx(one.rate)
    assert four.candidates[0].step == pytest.approx(4 * one.candidates[0].step)


def test_the_round_trips_of_an_all_reduce_are_not_taken_for_a_low_rate(monkeypatch: pytest.MonkeyPatch) -> None:
    invent(monkeypatch, rungs=("allreduce", "bf16"))
    small = {"parameters": (Parameter(0, "weight", (96, 96), "f32"),), "computing": 0.01, "waiting": 0.3}
    assert answer(question(**small)).rate < answer(question(**small, latency=0.1)).rate == FASTEST_LINK


@pytest.mark.parametrize(("hosts", "computing", "waiting"), [(4, 0.3, 0.015), (2, 0.1, 0.01)])
def test_no_rung_promises_a_gain_over_a_step_that_hardly_waits(hosts: int, computing: float, waiting: float) -> None:
    """NCCL is much faster than the planner's model of an all-reduce, so that model makes each rung look like a gain."""
    large = tuple(Parameter(number, f"layer{number}", (8192, 8192), "f32") for number in range(12))
    asked = question(parameters=large, hosts=hosts, per_host=8, computing=computing, waiting=waiting)
    assert NOTABLE_FACTOR * min(each.time_to_loss for each in answer(asked).candidates) > computing + waiting


@pytest.mark.slow
def test_files_in_the_working_directory_hide_no_module(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "signal.py").write_text("raise ImportError('a file of the user')")
    monkeypatch.setattr(sys, "path", [str(Path(entry).resolve()) for entry in sys.path])
    monkeypatch.chdir(tmp_path)
    inquiry = ask(question())
    assert until(lambda: inquiry.result or inquiry.error) == answer(question())
