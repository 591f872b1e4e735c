"""`make test-all` runs a fixed sample of the cases of each parametrized test (tests/support/sampling.py)."""

import os
import re
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest
from sampling import MAX_EXTRA_CASES
from waiting import HANG

pytestmark = pytest.mark.slow

CONFTEST = """
import os

def pytest_addoption(parser):
    parser.addoption("--all", action="store_true")

def pytest_sessionstart(session):
    os.environ["CASES"] = "100" if session.config.getoption("--all") else "10"
"""
SUITE = """
import os
import pytest

@pytest.mark.parametrize("case", range(int(os.environ["CASES"])))
def test_large(case):
    pass

@pytest.mark.every_case
@pytest.mark.parametrize("case", range(int(os.environ["CASES"])))
def test_exempt(case):
    pass
"""


def run_sample(folder: Path, *options: str) -> set[tuple[str, str]]:
    """Return the function and the case of each test that has run."""
    command = [
        sys.executable,
        "-m",
        "pytest",
        "-p",
        "sampling",
        "-p",
        "xdist",
        "-v",
        "--all",
        "--sample-cases",
        *options,
    ]
    environment = os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    done = subprocess.run(
        command, cwd=folder, env=environment, capture_output=True, text=True, timeout=HANG, check=True
    )
    return set(re.findall(r"::test_(\w+)\[(\d+)\]", done.stdout))


def test_the_sample_has_all_fast_cases_and_no_change_of_a_file_draws_another_one(tmp_path: Path) -> None:
    (tmp_path / "conftest.py").write_text(CONFTEST)
    (tmp_path / "test_suite.py").write_text(SUITE)
    cases = run_sample(tmp_path, "-n2")
    assert Counter(function for function, _ in cases) == {"large": 10 + MAX_EXTRA_CASES, "exempt": 100}
    assert {("large", str(case)) for case in range(10)} <= cases
    assert run_sample(tmp_path, "--seed=1") != cases

    (tmp_path / "conftest.py").write_text(f"{CONFTEST}CHANGED = True")
    (tmp_path / "test_added.py").write_text(SUITE.replace("def test_", "def test_added_"))
    assert {case for case in run_sample(tmp_path) if not case[0].startswith("added")} == cases
