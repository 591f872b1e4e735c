"""The script of spot-machines.md on hosts that get real signals. A host with several shards uses FSDP2.

tests/support/scripts/faults/spot.py has the scenarios and their checks.
"""

import os
import subprocess
from collections.abc import Callable
from importlib.util import find_spec
from pathlib import Path

import pytest
from emulated_hosts import skip_without_hosts
from families import FAMILIES
from folders import ROOT
from forked_python import forked_python

import relaxc

pytestmark = pytest.mark.slow
Scenario = Callable[..., None]
IMPORTS = ("transformers.trainer", "transformers.models.llama.modeling_llama", "relaxc.integrations.trainer.callback")


def run_python(*arguments: object) -> None:
    skip_without_hosts()
    path = os.pathsep.join([str(ROOT), os.environ.get("PYTHONPATH", "")])
    subprocess.run([*forked_python(*IMPORTS), *map(str, arguments)], env=os.environ | {"PYTHONPATH": path}, check=True)


@pytest.fixture
def scenario(tmp_path: Path) -> Scenario:
    return lambda *arguments: run_python(ROOT / "tests/support/scripts/faults/spot.py", tmp_path, *arguments)


@pytest.mark.every_case
@pytest.mark.parametrize(
    ("shards", "variant"), [(1, "plain"), (4, "plain"), (2, "lora"), (2, "bf16"), (2, "sgd"), (2, "trl")]
)
def test_weights_and_logs_are_plain_trainers_after_a_kill_and_a_join(
    scenario: Scenario, shards: int, variant: str
) -> None:
    if variant == "trl" and not find_spec("trl"):
        pytest.skip("needs `pip install trl`")
    scenario("kill_and_join", shards, variant)


@pytest.mark.parametrize("shards", [1, 2])
@pytest.mark.parametrize("family", FAMILIES)
def test_each_family_resumes_after_a_preemption_of_all_hosts(scenario: Scenario, family: str, shards: int) -> None:
    scenario("refused_spec" if family == "asynchronous" and shards > 1 else "family", shards, FAMILIES[family])


@pytest.mark.parametrize(("shards", "moment"), [(2, "update"), (1, "save"), (2, "evaluation")])
def test_sigterm_loses_no_step(scenario: Scenario, shards: int, moment: str) -> None:
    scenario("preemption", shards, moment)


def test_a_host_saves_if_the_store_and_another_host_are_lost(scenario: Scenario) -> None:
    scenario("lost_store_and_host", 2)


def test_a_host_with_a_checkpoint_of_another_run_fails_alone(scenario: Scenario) -> None:
    scenario("foreign_checkpoint", 2)


@pytest.mark.parametrize("shards", [1, 2])
def test_a_host_saves_if_sigterm_ends_the_data_loader_that_it_waits_for(scenario: Scenario, shards: int) -> None:
    scenario("preemption_while_loading", shards)


def test_the_last_checkpoint_of_another_run_does_not_pass_for_the_result(scenario: Scenario) -> None:
    scenario("finished_checkpoint", 2)


def test_a_checkpoint_of_plain_trainer_does_not_replace_a_preempted_run(scenario: Scenario) -> None:
    scenario("plain_checkpoint", 1)


@pytest.mark.parametrize("shards", [1, 2])
def test_a_store_with_resume_lets_a_host_with_an_empty_disk_start_first(scenario: Scenario, shards: int) -> None:
    scenario("empty_disk_first", shards)


def test_a_checkpoint_with_fsdp2_has_the_state_of_the_spec(scenario: Scenario) -> None:
    scenario("state_of_spec", 2, FAMILIES["diloco"])


def test_a_joiner_keeps_its_own_schedule_if_the_donor_is_lost(scenario: Scenario) -> None:
    scenario("lost_donor", 1)


def test_only_its_last_checkpoint_continues_a_run_that_a_callback_has_stopped(scenario: Scenario) -> None:
    scenario("early_stop", 1)


@pytest.mark.optimized
@pytest.mark.parametrize("shards", [2, 4])
def test_a_host_sends_each_parameter_once(scenario: Scenario, shards: int) -> None:
    scenario("link_bytes", shards)


@pytest.mark.parametrize("seed", [1, 2])
def test_a_run_with_random_faults_ends_with_plain_trainers_weights(tmp_path: Path, seed: int) -> None:
    run_python("-m", "benchmarks.fault_tolerance.spot.chaos", seed, "--results", tmp_path / "results")


def test_an_incomplete_checkpoint_is_not_the_last_one(tmp_path: Path) -> None:
    assert relaxc.last_checkpoint(tmp_path / "absent") is None
    for step, state in {9: "{}", 10: "{}", 11: '{"global_st', 12: "", 13: None, "best": "{}"}.items():
        (folder := tmp_path / f"checkpoint-{step}").mkdir()
        if state is not None:
            (folder / "trainer_state.json").write_text(state)
    assert relaxc.last_checkpoint(tmp_path) == str(tmp_path / "checkpoint-10")
