"""SwarmSGD's study measures correctly."""

import math
import subprocess
import sys
from collections.abc import Iterator
from types import SimpleNamespace

import pytest
import torch

from benchmarks.papers.swarm_sgd import padding, rates, task
from benchmarks.papers.swarm_sgd.recording import Recording
from benchmarks.papers.swarm_sgd.report import result
from benchmarks.papers.swarm_sgd.study import (
    RESULTS,
    STEP_SECONDS,
    STRAGGLERS,
    TARGET,
    Run,
    runs,
    time_to_target,
)
from benchmarks.publish import ROOT
from benchmarks.support.data import Data


@pytest.fixture
def images(monkeypatch: pytest.MonkeyPatch) -> None:
    """Replace Fashion-MNIST by noisy images that are easy to classify."""
    torch.manual_seed(0)
    labels = torch.arange(400) // 40
    pixels = torch.randn(task.CLASSES, task.PIXELS)[labels] + torch.randn(len(labels), task.PIXELS)
    monkeypatch.setattr(task, "images", lambda: Data((pixels, labels), (pixels, labels)))


def test_the_time_to_the_target_is_interpolated() -> None:
    assert time_to_target([2.0, TARGET + 0.1, TARGET - 0.3, 2.0], 0.5) == pytest.approx(0.625)
    assert time_to_target([2.0, TARGET + 0.01], 0.5) == math.inf


def test_non_iid_data_gives_each_worker_its_own_classes(images: None) -> None:
    def classes(batches: Iterator[tuple[torch.Tensor, torch.Tensor]]) -> set[int]:
        return {label for _ in range(50) for label in next(batches)[1].tolist()}

    assert classes(task.batches(3, 4, "divided", 0)) == {7, 8, 9}
    assert len(classes(task.batches(3, 4, "equal", 0))) == task.CLASSES


def test_a_snapshot_has_the_last_weights_before_its_moment() -> None:
    recording = Recording(2, torch.zeros(1), seconds=1.5)
    for rank, weight, elapsed in [(0, 1.0, 0.1), (0, 2.0, 0.4), (1, 3.0, 0.6), (0, 4.0, 1.2), (0, 5.0, 1.6)]:
        recording.save(rank, torch.tensor([weight]), elapsed)
    assert [recording.snapshot(index).flatten().tolist() for index in range(4)] == [[0, 0], [2, 0], [2, 3], [4, 3]]


def test_after_the_end_a_worker_takes_only_steps_that_another_has_begun(monkeypatch: pytest.MonkeyPatch) -> None:
    recording = Recording(2, torch.zeros(1), seconds=1)
    monkeypatch.setattr(recording, "elapsed", iter([0.9, 1.1, 1.1]).__next__)
    assert [recording.may_begin(step) for step in (7, 7, 8)] == [True, True, False]


def test_computation_is_part_of_the_padded_time(monkeypatch: pytest.MonkeyPatch) -> None:
    slept: list[float] = []
    monkeypatch.setattr(padding, "JITTER", 0)
    monkeypatch.setattr(padding, "time", SimpleNamespace(sleep=slept.append))
    monkeypatch.setattr(padding, "_runnable_seconds", (STEP_SECONDS * busy for busy in (0, 0.3, 1.5, 1.6)).__next__)
    steps = padding.Padding(0, 0, STRAGGLERS["none"])
    for _ in range(3):
        steps.sleep()
    assert slept == pytest.approx([0.7 * STEP_SECONDS, 0, 0.7 * STEP_SECONDS])


@pytest.mark.parametrize(
    ("kind", "rank", "slowdown"), [("persistent", 0, 4), ("persistent", 1, 1), ("transient", 7, 0.95 + 0.05 * 10)]
)
def test_only_stragglers_take_longer(kind: str, rank: int, slowdown: float, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(padding, "time", SimpleNamespace(sleep=lambda _: None))
    steps = padding.Padding(rank, 0, STRAGGLERS[kind])
    for _ in range(2000):
        steps.sleep()
    assert steps.due == pytest.approx(2000 * slowdown * STEP_SECONDS, rel=0.1)


def test_the_search_ends_between_two_worse_rates() -> None:
    found = rates.search(lambda rate, steps: (50 + 1000 * abs(rate - 0.08), TARGET))
    assert found["rate"] == 0.08
    assert [trial["rate"] for trial in found["trials"]] == [0.01, 0.02, 0.04, 0.08, 0.16]


@pytest.mark.slow
def test_simulated_workers_reach_the_target(images: None) -> None:
    assert math.isfinite(rates.simulate(Run("sgp", 2, "equal"), 0.02, 30)[0])


@pytest.mark.slow
def test_real_workers_train_and_are_evaluated() -> None:
    """A new process runs the workers, because this process has threads and can't be forked safely."""
    script = """
import torch
from benchmarks.support.data import Data
from benchmarks.papers.swarm_sgd import study, task, training
from waiting import HANG
torch.set_num_threads(1)
labels = torch.arange(400) // 40
batch = torch.randn(task.CLASSES, task.PIXELS)[labels], labels
task.images = lambda: Data(batch, batch)
for name in ("swarm_8bit", study.DDP):
    losses = training.measure(study.Run(name, 2, "equal"), 0.02, seconds=HANG, network="")["losses"]
    assert losses[-1] <= study.TARGET < min(losses[:-1]), losses
"""
    subprocess.run([sys.executable, "-c", script], cwd=ROOT, check=True)


def test_each_saved_run_belongs_to_the_study_and_has_its_rate() -> None:
    assert len(runs()) == len(RESULTS.rows())
    assert all(result(run)["rate"] == rates.rate_of(run) for run in runs())
