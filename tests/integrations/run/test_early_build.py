"""Under `relaxc run`, the runtime's build starts when the script imports torch, if the run is likely to need it."""

import os
import shlex
import subprocess
import sys
from pathlib import Path
from unittest.mock import Mock

import pytest
import torch
from waiting import HANG

from relaxc.autotune import builds, early_build
from relaxc.base.run_environment import SPEC
from relaxc.build import cache
from relaxc.build.compiler import find
from relaxc.build.runtime_library import build_runtime

TWO_HOSTS = {"WORLD_SIZE": "8", "LOCAL_WORLD_SIZE": "4", "LOCAL_RANK": "0"}
HELD_COMPILER = """#!/bin/sh
case "$*" in
    *unit.cpp*) chrt -p $$ > {folder}/$$; mv {folder}/$$ {folder}/compiles; sleep {seconds} ;;
    *) exec {compiler} "$@" ;;
esac
"""
"""Writes its scheduling policy into the file `compiles`, and never finishes the runtime."""
SCRIPT = """
import os, sys, time, torch
while not os.path.exists(sys.argv[1]):
    time.sleep(0.05)
"""


@pytest.mark.slow
@pytest.mark.every_case
@pytest.mark.parametrize(
    ("options", "variables", "policy"), [(["--spec=allreduce"], {}, "SCHED_OTHER"), ([], TWO_HOSTS, "SCHED_IDLE")]
)
def test_a_compiler_starts_although_the_script_has_only_imported_torch(
    options: list[str], variables: dict[str, str], policy: str, own_cache: Path, tmp_path: Path
) -> None:
    compiler = tmp_path / "compiler"
    compiler.write_text(HELD_COMPILER.format(folder=tmp_path, seconds=2 * HANG, compiler=shlex.join(find().command)))
    compiler.chmod(0o755)
    script = [sys.executable, "-c", SCRIPT, str(tmp_path / "compiles")]
    command = [sys.executable, "-m", "relaxc", "run", *options, "--", *script]
    subprocess.run(command, env={**os.environ, **variables, "CXX": str(compiler)}, timeout=HANG, check=True)
    assert policy in (tmp_path / "compiles").read_text()


def starts_a_build(variables: dict[str, str], monkeypatch: pytest.MonkeyPatch) -> bool:
    for name in (SPEC, *TWO_HOSTS, "MASTER_ADDR", "SLURM_NNODES"):
        monkeypatch.delenv(name, raising=False)
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    monkeypatch.delitem(sys.modules, "relaxc_runtime", raising=False)
    monkeypatch.setattr(early_build, "_builds", [])
    monkeypatch.setattr(early_build, "BackgroundCall", call := Mock())
    early_build.start_runtime_build()
    return call.called


@pytest.mark.usefixtures("own_cache")
@pytest.mark.parametrize(
    ("variables", "starts"),
    [
        ({SPEC: "plan"}, True),
        (TWO_HOSTS, True),
        ({"SLURM_NNODES": "2"}, True),
        ({"MASTER_ADDR": "10.0.0.1"}, True),
        ({}, False),
        ({"MASTER_ADDR": "127.0.0.1"}, False),
        (TWO_HOSTS | {"WORLD_SIZE": "4", "MASTER_ADDR": "node7"}, False),
        (TWO_HOSTS | {"LOCAL_RANK": "1"}, False),
    ],
)
def test_which_processes_start_a_build(
    variables: dict[str, str], starts: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert starts_a_build(variables, monkeypatch) == starts


def test_no_process_starts_if_the_cache_has_the_runtime(monkeypatch: pytest.MonkeyPatch) -> None:
    build_runtime()
    assert not starts_a_build(TWO_HOSTS, monkeypatch)


@pytest.mark.usefixtures("own_cache")
def test_no_build_waits_for_one_with_the_idle_priority(monkeypatch: pytest.MonkeyPatch) -> None:
    def get(build: cache.Build) -> Path:
        return cache.get_or_build("kind", "key", build, what="the entry", report=pytest.fail)

    def overtaken(_folder: Path) -> None:
        monkeypatch.setattr("relaxc.build.cache.has_idle_priority", lambda: False)
        get(lambda folder: (folder / "urgent").touch())

    monkeypatch.setattr("relaxc.build.cache.has_idle_priority", lambda: True)
    assert (get(overtaken) / "urgent").exists()


@pytest.mark.usefixtures("own_cache")
@pytest.mark.parametrize("is_idle", [False, True])
def test_a_build_with_the_normal_priority_ends_the_early_build(is_idle: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    assert starts_a_build(TWO_HOSTS, monkeypatch)
    monkeypatch.setattr(builds, "BackgroundCall", Mock())
    builds.PlanBuild("four_bits", torch.device("cpu"), is_idle=is_idle)
    assert bool(early_build._builds) == is_idle
