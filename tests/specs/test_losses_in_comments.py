"""The results in benchmarks/convergence.json belong to the current specs, and a spec with a higher loss names it in its
comment."""

from __future__ import annotations

import importlib
import json
import statistics
from pathlib import Path
from types import ModuleType

import pytest

from relaxc.resources import folder

BENCHMARKS = Path(__file__).parents[2] / "benchmarks"
RESULTS = json.loads((BENCHMARKS / "convergence.json").read_text())
RUN = "run `make bench-convergence` and commit its convergence.json"
TOLERANCE = 0.01
"""The difference in nats from the held-out loss of allreduce that counts as higher, as a mean over seeds."""
SPECS = sorted(path.stem for path in folder("specs").glob("*.relax"))


@pytest.fixture
def convergence(monkeypatch: pytest.MonkeyPatch) -> ModuleType:
    monkeypatch.syspath_prepend(BENCHMARKS)
    return importlib.import_module("convergence")


def test_the_results_belong_to_the_current_specs(convergence: ModuleType) -> None:
    trials = [*convergence.trials(processes=False), *convergence.trials(processes=True)]
    stale = [trial.name for trial in trials if RESULTS.get(trial.name, {}).get("of") != trial.depends_on]
    assert not stale, RUN
    assert set(RESULTS) == {trial.name for trial in trials}, "some results belong to no spec"


def loss(spec: str) -> float:
    seeds = [f"{spec}/equal/4/simulated/{seed}" for seed in range(3)]
    assert set(seeds) <= set(RESULTS), RUN
    return statistics.mean(RESULTS[name]["loss"] for name in seeds)


@pytest.mark.parametrize("spec", SPECS)
def test_a_higher_loss_is_in_the_comment(spec: str) -> None:
    text = (folder("specs") / f"{spec}.relax").read_text()
    comment = " ".join(line.removeprefix("#").strip() for line in text.splitlines() if line.startswith("#"))
    is_stated = f"its held-out loss came to {loss(spec):.2f}" in comment
    assert is_stated or loss(spec) - loss("allreduce") <= TOLERANCE
    assert len(text.splitlines()) <= 50, "a spec must fit on one page"
