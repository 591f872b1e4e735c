"""`make test-all` goes on after an interruption (tests/support/resume.py)."""

import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from waiting import HANG

pytestmark = pytest.mark.slow

SUITE = """
import os, signal, time
import pytest

def test_passes():
    pass

@pytest.fixture
def tidy():
    yield
    assert "FAULTS" not in os.environ

def test_fails_in_its_teardown(tidy):
    pass

def test_fails():
    assert "FAULTS" not in os.environ

def test_is_killed():
    if "FAULTS" in os.environ:
        while "test_passes" not in open("build/passed").read():  # the main process of xdist notes it
            time.sleep(0.01)
        os.killpg(0, signal.SIGKILL)
"""


def run_suite(folder: Path, processes: int, **variables: str) -> subprocess.CompletedProcess[str]:
    options = ["-p", "resume", "-p", "xdist", "-v", f"-n{processes}", "--dist=loadfile", "--resume=build/passed"]
    return subprocess.run(
        [sys.executable, "-m", "pytest", *options],
        cwd=folder,
        env=os.environ | variables | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        capture_output=True,
        text=True,
        start_new_session=True,
        timeout=HANG,
        check=False,
    )


def passed_tests(run: subprocess.CompletedProcess[str]) -> set[str]:
    assert run.returncode == 0, run.stdout + run.stderr
    return set(re.findall(r"::test_(\w+)", run.stdout))


@pytest.mark.parametrize("processes", [0, 2])
def test_a_killed_run_goes_on_until_the_code_changes(processes: int, tmp_path: Path) -> None:
    subprocess.run(["git", "init", "--quiet", tmp_path], check=True)
    (tmp_path / ".gitignore").write_text("build/\n__pycache__/\n")
    (tmp_path / "test_suite.py").write_text(SUITE)
    assert run_suite(tmp_path, processes, FAULTS="1").returncode == -signal.SIGKILL

    second = run_suite(tmp_path, processes)
    assert passed_tests(second) == {"fails_in_its_teardown", "fails", "is_killed"}
    assert "skipping 1 tests that have passed" in second.stdout
    assert not passed_tests(run_suite(tmp_path, processes))

    (tmp_path / "test_other.py").write_text("def test_other(): pass  # reads README.md")
    assert passed_tests(run_suite(tmp_path, processes)) == {"other"}
    (tmp_path / "test_suite.py").write_text(f"{SUITE}# a change\n")
    assert len(passed_tests(run_suite(tmp_path, processes))) == 4
    (tmp_path / "guide.md").touch()
    assert not passed_tests(run_suite(tmp_path, processes))
    (tmp_path / "README.md").touch()
    assert passed_tests(run_suite(tmp_path, processes)) == {"other"}
    (tmp_path / "product.py").touch()
    assert len(passed_tests(run_suite(tmp_path, processes))) == 5
