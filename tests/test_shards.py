"""The shards of `make test-all` and `make test-gpu` leave out no test, and a test with a real clock runs alone."""

import os
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest
from folders import ROOT
from waiting import HANG


def make(*arguments: str) -> str:
    """Run make without the variables of the make that may have started this test."""
    return subprocess.check_output(["make", *arguments], cwd=ROOT, env={"PATH": os.environ["PATH"]}, text=True)


def files_of(*arguments: str) -> list[Path]:
    """Return the test files that make would give to pytest, without the second run on the mock NCCL."""
    lines = [line for line in make("--dry-run", *arguments).splitlines() if "-m pytest" in line]
    words = [word for line in lines if not line.startswith("TEST_NCCL=mock") for word in line.split()]
    paths = [ROOT / word for word in words if word.startswith("tests/") and word != "tests/gpu/run.py"]
    return [file for path in paths for file in (path.rglob("test_*.py") if path.is_dir() else [path])]


def test_each_test_file_is_in_exactly_one_shard() -> None:
    """If this test fails, add the new folder to a shard in the Makefile."""
    each_once = Counter(ROOT.glob("tests/**/test_*.py"))
    assert Counter(file for shard in make("shards").splitlines() for file in files_of(*shard.split())) == each_once
    assert Counter(files_of("test-all", "test-gpu")) == each_once


SUITE = """
import os, pathlib, time
import pytest

@pytest.mark.parametrize("kind", ["other", pytest.param("clock", marks=pytest.mark.real_clock), "other"] * 4)
def test_it(kind):
    with open("events", "a", buffering=1) as events:
        print("begin", kind, file=events)
        time.sleep(0.05)
        print("end", kind, file=events)
"""


@pytest.mark.slow
def test_a_test_with_a_real_clock_runs_alone(tmp_path: Path) -> None:
    (tmp_path / "test_suite.py").write_text(SUITE)
    command = [sys.executable, "-m", "pytest", "-p", "real_clocks", "-p", "xdist", "-n3"]
    environment = os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    subprocess.run(command, cwd=tmp_path, env=environment, timeout=HANG, check=True)
    events = (tmp_path / "events").read_text()
    *before_each, _ = events.split("begin clock\nend clock\n")
    assert len(before_each) == 4 and all(part.count("begin") == part.count("end") for part in before_each), events
