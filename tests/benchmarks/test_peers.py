"""The comparison with other libraries chooses fair settings, and computes its times correctly."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from benchmarks.peers import report, steps, study, times
from benchmarks.peers.settings import (
    ALONE,
    DEFAULT,
    NAMED,
    NETWORKS,
    RUNS,
    Setting,
    accumulation,
    diloco,
    in_background,
    libraries_on,
    post_local,
    powersgd,
    with_spec,
)
from benchmarks.quality.results import hash_of
from benchmarks.quality.training import Run
from benchmarks.support.results import Results
from relaxc.tools.hosts.hosts import Unavailable

NETWORK = NETWORKS["1G"]
LOSSES_OF_DDP = {250: 2.4, 500: 2.2, 1000: 2.0, 2000: 1.8}
"""Each 0.2 of the loss doubles the steps."""


@pytest.fixture
def six_seconds(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Give each library a computing of 0.5 s and an exchange of 6 s."""
    rows = {each.timed.name: {"step": 6.5} for settings in libraries_on(NETWORK).values() for each in settings}
    rows |= {ALONE: {"step": 0.5}, DEFAULT: {"step": 1.0, "chosen": "three_bits"}, NETWORK.spec: {"step": 0.5}}
    lines = [{"network": NETWORK.key, "method": name, "number": n, **row} for name, row in rows.items() for n in RUNS]
    (tmp_path / "times.jsonl").write_text("\n".join(map(json.dumps, lines)))
    monkeypatch.setattr(study, "TIMES", Results(tmp_path / "times.jsonl"))


def study_with(losses: dict[float, float | None], asked: list[Run] | None = None) -> study.Study:
    """Return a study in which all settings other than DDP have these losses for the factors of the learning rate."""

    def loss(_setting: Setting, run: Run) -> float | None:
        if asked is not None:
            asked.append(run)
        return LOSSES_OF_DDP[run.steps] if (run.spec, run.batch_factor) == ("allreduce", 1) else losses[run.rate_factor]

    return study.Study(NETWORK, loss)


@pytest.mark.usefixtures("six_seconds")
@pytest.mark.parametrize(
    ("setting", "seconds"),
    [
        (post_local(40), 0.65),
        (accumulation(8, 250), 1.25),
        (diloco(20, 4, 2), 0.6),
        (in_background(64), 0.5),
        (in_background(1), 6.0),
    ],
    ids=["period", "accumulation", "partly hidden", "hidden", "in each step, partly hidden"],
)
def test_the_steps_of_a_period_share_the_exchange_that_is_not_hidden(setting: Setting, seconds: float) -> None:
    assert study.step_time(setting, NETWORK, run=1) == pytest.approx(seconds)


@pytest.mark.parametrize(
    ("losses", "best"),
    [({1: 2.11, 2: 2.1}, 2), ({1: 2.2, 2: 2.1, 4: 2.05}, 4), ({0.5: 2.15, 1: 2.1, 2: None}, 1)],
    ids=["close", "clearly better", "diverged"],
)
def test_a_third_rate_is_tried_only_beside_a_clearly_better_rate(losses: dict, best: float) -> None:
    assert study_with(losses).best_rate(post_local(8)) == best


def test_steps_count_batches_and_are_never_fewer_than_the_steps_of_ddp() -> None:
    assert study_with({1: 2.2}).steps_of_seeds(accumulation(8, 250), 1) == pytest.approx([4000] * 3)
    assert study_with({1: 1.9}).steps_of_seeds(post_local(8), 1) == [1000] * 3


@pytest.mark.usefixtures("six_seconds")
def test_only_the_best_setting_of_a_library_trains_with_all_seeds() -> None:
    asked: list[Run] = []
    results = study_with({1: 2.2, 2: 2.2}, asked).results()
    assert results["post-local SGD"].setting == post_local(250)
    assert {run.spec for run in asked if run.seed and "post-local" in run.spec} == {post_local(250).trained.name}
    assert (results[DEFAULT].setting.name, results[DEFAULT].seconds) == ("`three_bits`", pytest.approx(2000))
    assert (results[NAMED].setting, results[NAMED].seconds) == (with_spec(NETWORK.spec), pytest.approx(1000))
    assert {run.rate_factor for run in asked if run.spec == NETWORK.spec} == {1}, "relaxc keeps the script's rate"


def test_a_spec_is_trained_again_if_its_program_has_changed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    losses, found = iter([2.0, 3.0]), []
    monkeypatch.setattr(steps, "LOSSES", Results(tmp_path / "steps.jsonl"))
    monkeypatch.setattr(steps, "train", lambda *_: {"loss": next(losses)})
    for text in ("compress = 4bit", "compress = 4bit", "compress = 2bit"):
        monkeypatch.setattr(steps, "hash_of", lambda _, text=text: hash_of(Run(text)))
        found.append(steps.measured_loss(with_spec("own"), Run("own")))
    assert found == [2.0, 2.0, 3.0] and len(steps.LOSSES.rows()) == 1


def test_the_saved_results_have_each_library_of_the_readme_on_each_network() -> None:
    readme = (Path(__file__).parents[2] / "README.md").read_text()
    for library in ("relaxc", "DDP", "Horovod", "post-local SGD", "torchft", "hivemind"):
        assert library in readme
        assert all(any(library in peer for peer in report.results(network)) for network in NETWORKS.values())


@pytest.mark.slow
def test_the_libraries_that_come_with_torch_train() -> None:
    for setting in (post_local(4), in_background(4), powersgd(2)):
        assert steps.train(setting, Run(setting.trained.name, steps=40, workers=2))["loss"] < 3.2, setting.name


@pytest.mark.slow
def test_a_library_is_timed_on_emulated_hosts() -> None:
    try:
        row = times.time_method(post_local(8).timed, NETWORKS["10G"])
    except Unavailable as error:
        pytest.skip(str(error))
    assert row.keys() == {"step", "timed"}
