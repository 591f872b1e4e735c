"""The comparison with other libraries tunes each library fairly, and computes its times correctly."""

import json
import math
import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from statistics import median
from unittest.mock import MagicMock

import pytest
import torch
from emulated_hosts import skip_without_hosts
from matplotlib.figure import Figure

from benchmarks.convergence.tasks import TASKS, Task
from benchmarks.end_to_end.baselines import agreement, replicas, report, study, times
from benchmarks.end_to_end.baselines.settings import (
    AGREEMENT,
    FAST_TASK,
    LIBRARIES,
    LIBRARY_RESULTS,
    NETWORKS,
    ONE_HOST,
    OUR_OUTER_OPTIMIZER,
    POST_LOCAL,
    RANKS,
    SEEDS,
    SLOWEST,
    SLOWEST_TRIALS,
    STEPS,
    TORCHFT,
    TRIALS,
    TUNING_TASK,
    Library,
    Network,
    Setting,
)
from benchmarks.end_to_end.baselines.tasks import TEST_TASKS
from benchmarks.publish import ROOT
from benchmarks.support.results import Results
from relaxc.model.profile import estimated_profile
from relaxc.predict.cost_model import LOCAL_STEPS, best
from relaxc.predict.network import network_from_rates
from relaxc.predict.ranking import RECOMMENDED, Target, rank
from relaxc.predict.traffic import gpt2_parameters

NETWORK = NETWORKS[1]


@pytest.fixture
def six_seconds(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Give each library a computing time of 0.5 s and an exchange of 6 s, and hide its saved trials."""
    steps = {"alone": 0.5} | {study.timed_name(setting): 6.5 for library in LIBRARIES for setting in library.first}
    rows = [
        {"network": each.key, "method": name, "micro_batches": 1, "step": step}
        for name, step in steps.items()
        for each in NETWORKS
    ]
    (tmp_path / "times.jsonl").write_text("\n".join(map(json.dumps, rows)))
    monkeypatch.setattr(study, "TIMES", Results(tmp_path / "times.jsonl"))
    monkeypatch.setattr(study, "LIBRARY_RESULTS", Results(tmp_path / "libraries.jsonl"))


class InventedStudy(study.Study):
    """A study in which longer periods need more steps, and each task has a best factor of the learning rate."""

    tuning_task, fast_task = TASKS[TUNING_TASK], TASKS[FAST_TASK]

    def __init__(self, rate_of_tuning: float, rate_of_test: float) -> None:
        super().__init__(trains=False)
        self.best_rates = {TUNING_TASK: rate_of_tuning, FAST_TASK: rate_of_test}
        self.trained: set[tuple[str, Setting, int]] = set()

    def count(self, task: Task, setting: Setting, seed: int = 0) -> float:
        self.trained.add((task.name, setting, seed))
        return STEPS * (1 + setting.period / 48) * (1 + abs(math.log(setting.rate / self.best_rates[task.name])))


@pytest.mark.usefixtures("six_seconds")
@pytest.mark.parametrize(
    ("setting", "seconds"),
    [
        (Setting("post_local_sgd", 40), 0.65),
        (Setting("fp16_hook", 8), 1.25),
        (Setting("torchft", 4, fragments=2, overlap=1.0), 0.625),
        (Setting("hivemind", 64, overlap=1.0), 0.5),
        (Setting("hivemind", 1, overlap=1.0), 3.0),
        (Setting("alone"), 0.5),
    ],
    ids=["period", "accumulation", "8 of 32 bits, partly hidden", "hidden", "8 of 16 bits in each step", "alone"],
)
def test_the_steps_of_a_period_share_the_exchange_that_is_not_hidden(setting: Setting, seconds: float) -> None:
    assert study.step_time(NETWORK, setting) == pytest.approx(seconds)


@pytest.mark.slow
@pytest.mark.usefixtures("six_seconds")
@pytest.mark.parametrize("library", LIBRARIES, ids=lambda library: library.first[0].library)
def test_a_library_gets_as_many_trials_as_our_specs_and_none_on_the_test_task(library: Library) -> None:
    invented = InventedStudy(2.0, 2.0)
    assert len(set(invented.trials(library))) == TRIALS + SLOWEST_TRIALS + len(library.trials_for_8_bits)
    assert {task for task, _, _ in invented.trained} == {TUNING_TASK}


@pytest.mark.usefixtures("six_seconds")
def test_saved_trials_are_not_replaced_by_a_new_search() -> None:
    saved = InventedStudy(0.5, 0.5).trials(POST_LOCAL)
    assert InventedStudy(2.8, 2.8).trials(POST_LOCAL) != saved
    rows = [{"task": TUNING_TASK, "setting": setting.changes()} for setting in saved]
    study.LIBRARY_RESULTS.path.write_text("\n".join(map(json.dumps, rows)))
    assert InventedStudy(2.8, 2.8).trials(POST_LOCAL) == saved


@pytest.mark.parametrize("network", NETWORKS, ids=lambda network: network.key)
def test_powersgd_has_its_fastest_rank_and_a_step_count_from_the_wide_model(network: Network) -> None:
    settings = [Setting("powersgd", rank=rank) for rank in RANKS]
    seconds = [report.study().wide_model_count(each) * study.step_time(network, each) for each in settings]
    assert report.results(network)[report.POWERSGD].seconds == min(seconds)


def test_an_accumulating_step_sums_its_micro_batches_and_synchronizes_once() -> None:
    loop = times.EmulatedLoop([([(2, 2)], 1)], seconds=0, scale=1, micro_batches=8)
    loop.module = MagicMock(side_effect=loop.model)
    expected, applied = 8 * loop.model.layers[0].gradients[0], []
    loop.optimizer.register_step_pre_hook(lambda *_: applied.append(loop.parameters[0].grad.clone()))
    loop.step()
    calls = [name for name, _, _ in loop.module.mock_calls]
    assert calls == ["no_sync", "no_sync().__enter__", *[""] * 7, "no_sync().__exit__", ""]
    loop.step()
    torch.testing.assert_close(applied, [expected, expected])


def test_torchft_tries_our_outer_optimizer() -> None:
    assert any(OUR_OUTER_OPTIMIZER.items() <= setting.changes().items() for setting in TORCHFT.first)


@pytest.mark.usefixtures("six_seconds")
@pytest.mark.parametrize(("rate_of_test", "rate"), [(2.8, 2.0), (1.0, 1.0)], ids=["tuned rate", "DDP's rate"])
def test_the_best_trial_gets_its_step_count_from_the_test_task(rate_of_test: float, rate: float) -> None:
    invented = InventedStudy(2.0, rate_of_test)
    result = invented.of_library(POST_LOCAL, NETWORK)
    assert result.setting == Setting("post_local_sgd", 24, rate)
    assert result.counts == (invented.count(invented.fast_task, result.setting),) * len(SEEDS)


def test_no_library_was_tuned_on_the_test_tasks_of_the_slow_networks() -> None:
    for task in TEST_TASKS:
        tuned = [report.study().tuned(each, n) for each in (*LIBRARIES, ONE_HOST) for n in NETWORKS if n.is_slow]
        trained = {Setting(**row["setting"]) for row in LIBRARY_RESULTS.rows(task=task.name)}
        assert trained == {*tuned, *(replace(setting, rate=1.0) for setting in tuned)}


def test_a_gain_is_over_the_fastest_other_result_of_each_task() -> None:
    own, *others = (study.Result("", counts, 0.5) for counts in [(1000, 2000), (2000, 8000), (3000, 6000)])
    assert report.gains(own, others) == [2, 3]


def test_late_sparse_is_recommended_only_if_it_is_notably_faster_than_late_signs() -> None:
    sparse, signs = (report.study().of_spec(spec, SLOWEST) for spec in ("late_sparse", SLOWEST.named))
    assert ("late_sparse" in RECOMMENDED) == (median(report.gains(sparse, [signs])) >= 1.15)


def test_nothing_needs_fewer_steps_than_ddp() -> None:
    assert study.Result("late_updates", (STEPS - 30, STEPS + 10), 0.5).seconds == 0.5 * STEPS


def test_each_equivalent_agrees_with_its_library() -> None:
    assert {row["setting"]["library"] for row in AGREEMENT.rows()} == {"powersgd", *replicas.UPDATES} - {"alone"}
    for row in AGREEMENT.rows():
        assert row["equivalent"] == pytest.approx(row["real"], rel=0.02), row["setting"]


@pytest.mark.slow
def test_the_chart_compares_each_plan_with_the_methods_that_give_up_the_same() -> None:
    report.speed_up(figure := Figure())
    for axes, network in zip(figure.axes, NETWORKS, strict=True):
        rows = (
            ONE_HOST.name,
            *(report.HOOK, report.DEFAULT),
            *(report.POWERSGD, report.LOW_RANK),
            *(report.TORCHFT.name, report.HIVEMIND.name, report.NAMED),
        )
        widths = [bar.get_width() for bar in axes.patches]
        assert widths == [report.speed_ups(network)[row] for row in rows]
        assert axes.get_xlim()[0] == 0 and max(widths) < axes.get_xlim()[1]


@pytest.mark.slow
@pytest.mark.parametrize("network", NETWORKS, ids=lambda network: network.key)
def test_the_plans_of_relaxc_are_the_plans_that_predict_ranks_first(network: Network) -> None:
    cluster = network.cluster
    link = network_from_rates(1e6 * cluster.mbit, latency={"200us": 200e-6, "25ms": 0.025}[cluster.delay])
    ranking = rank(Target(estimated_profile(gpt2_parameters(), cluster.seconds, device="cuda"), link, cluster.hosts))
    assert ranking.autotuned.spec == network.default
    assert best([ranking.plans[each.spec] for each in LOCAL_STEPS]).spec == network.named


@pytest.mark.slow
def test_the_equivalents_still_have_their_saved_losses() -> None:
    for setting in agreement.SETTINGS:
        saved = AGREEMENT.one(setting=setting.changes())["equivalent"]
        assert agreement.loss_of_equivalent(setting) == pytest.approx(saved, rel=0.02), setting


@pytest.mark.slow
def test_the_timings_run_on_emulated_hosts(tmp_path: Path) -> None:
    """A new process forks the workers, because an earlier test may have started autograd's threads in this one."""
    skip_without_hosts()
    script = """
import sys
from dataclasses import replace
from pathlib import Path
from benchmarks.convergence.tasks import TASKS
from benchmarks.end_to_end.baselines import times, whole_run
from benchmarks.end_to_end.baselines.settings import FAST_TASK, NETWORKS, Setting
from benchmarks.step_time.steps.timing import SCALE
from benchmarks.support.gpt2 import gpt2_layers
from benchmarks.support.results import Results
times.TIMED_SECONDS = 0.1
assert times.time_library(NETWORKS[0], Setting("post_local_sgd")).keys() == {"step", "timed"}
assert times.time_spec("four_bits", NETWORKS[0].cluster, gpt2_layers(SCALE), SCALE, micro_batches=2) > 0
task = replace(TASKS[FAST_TASK], steps=16)
whole_run.RESULTS = results = Results(Path(sys.argv[1]))
whole_run.check(NETWORKS[1], task, replace(task, steps=24))
assert [results.one(part=part)["steps"] for part in ("hosts", "alone")] == [16, 24]
assert results.one(part="estimate")["step"] > 0
"""
    subprocess.run([sys.executable, "-c", script, tmp_path / "whole_run.jsonl"], cwd=ROOT, check=True)
