"""A checkpoint of torch.distributed.checkpoint has the weights and both moments of one replica, never a mix."""

import json
import sys
from collections.abc import Callable
from pathlib import Path

import pytest
from cases import pairs, some_of
from families import FAMILIES
from folders import DDP_SCRIPTS
from torchrun import on_two_workers, output_of, start_command

ENTRY_POINTS = ("wrapper", "attach", "run")
EQUAL_REPLICAS = ("exact", "compressed", "delayed")
DIFFER = "replicas differ: True"
SaveAndLoad = Callable[..., str]


@pytest.fixture
def save_and_load(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> SaveAndLoad:
    def run(entry_point: str, spec: str, way: str = "plain") -> str:
        monkeypatch.chdir(tmp_path)
        monkeypatch.setenv("CASE", json.dumps([entry_point, spec, way]))
        monkeypatch.setenv("WORKERS", "4" if entry_point == "hsdp" else "2")
        prefix = [sys.executable, "-m", "relaxc", "run", "--spec", spec, "--"] if entry_point == "run" else []
        return output_of(start_command(*prefix, *on_two_workers(DDP_SCRIPTS / "distributed_checkpoint.py")))

    return run


@pytest.mark.every_case
@pytest.mark.parametrize(("family", "entry_point"), pairs(FAMILIES, ENTRY_POINTS))
def test_each_family_saves_one_replica(save_and_load: SaveAndLoad, family: str, entry_point: str) -> None:
    assert (DIFFER in save_and_load(entry_point, FAMILIES[family])) == (family not in EQUAL_REPLICAS)


@pytest.mark.slow
@pytest.mark.every_case
@pytest.mark.parametrize("spec", ["late_updates", "late_signs", "low_rank", "compress=8bit, topology=ring, delay=2"])
def test_each_recommended_spec_saves_one_replica(save_and_load: SaveAndLoad, spec: str) -> None:
    assert (DIFFER in save_and_load("wrapper", spec)) == (spec != "low_rank")


@pytest.mark.parametrize("entry_point", some_of(ENTRY_POINTS, "wrapper"))
def test_the_moments_may_differ_although_the_weights_are_equal(save_and_load: SaveAndLoad, entry_point: str) -> None:
    assert DIFFER in save_and_load(entry_point, "relax with local_sgd { period = 1 }")


@pytest.mark.parametrize("entry_point", some_of(ENTRY_POINTS, "attach"))
def test_a_save_after_detach_has_one_replica(save_and_load: SaveAndLoad, entry_point: str) -> None:
    assert DIFFER in save_and_load(entry_point, FAMILIES["local"], "detached")


@pytest.mark.slow
@pytest.mark.every_case
@pytest.mark.parametrize(
    ("entry_point", "way"),
    [
        *(("hsdp", way) for way in ("plain", "planner", "lightning", "THREAD", "PROCESS")),
        *((entry_point, "PROCESS") for entry_point in ("wrapper", "run")),
    ],
)
def test_torchtitan_lightning_and_accelerate_save_one_replica(
    save_and_load: SaveAndLoad, entry_point: str, way: str
) -> None:
    assert DIFFER in save_and_load(entry_point, FAMILIES["local"], way)


def test_a_planner_does_not_reuse_a_cached_mix(save_and_load: SaveAndLoad) -> None:
    assert DIFFER in save_and_load("wrapper", FAMILIES["local"], "cached")
