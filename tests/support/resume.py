"""A plugin of pytest that lets an interrupted run go on: `--resume=FILE` leaves out the tests that have passed.

The file's first line is a hash of the settings and of the *code*: all files but the test files and the pages. Each
further line is a test that has passed with this code, and a hash of its own file and of the pages that this file reads.
So editing a test file reruns that file, editing a page reruns the tests that read it, and any other change reruns all
tests. This needs the rule that no test file imports another one.

pytest's own `--stepwise` stops at the first failure, doesn't work with xdist, and saves nothing if it is killed.
"""

import hashlib
import os
import subprocess
import sys
import uuid
from pathlib import Path
from typing import NamedTuple

import pytest

READ_ALL_PAGES = (
    "tests/docs/",
    "tests/benchmarks/test_benchmarks.py",
    "tests/benchmarks/test_figures_of_the_front_pages.py",
)
"""The test files that find pages by a search, and not by their names."""


def pytest_addoption(parser: pytest.Parser) -> None:
    text = "note each test that passes in FILE, and leave out the noted tests unless the code has changed"
    parser.addoption("--resume", type=Path, metavar="FILE", help=text)


def pytest_configure(config: pytest.Config) -> None:
    if hasattr(config, "workerinput"):  # a process of xdist, whose reports go to the main process
        config.pluginmanager.register(Selection(config.workerinput.get("passed_tests", [])))
    elif path := config.getoption("--resume"):
        hashes, settings = (
            read_hashes(config),
            (sys.prefix, config.getoption("--all", False), os.environ.get("TEST_GPU")),
        )
        record = Record(path, _hash_of(hashes.code, settings), hashes.test_files)
        config.pluginmanager.register(record)
        config.pluginmanager.register(Selection(record.earlier))


class Hashes(NamedTuple):
    """`code` covers all files but the test files and the pages. `test_files` has a hash for each test file."""

    code: str
    test_files: dict[str, str]


def read_hashes(config: pytest.Config) -> Hashes:
    """Hash the files that git doesn't ignore."""
    listing = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
    names = subprocess.run(listing, cwd=config.rootpath, capture_output=True, text=True, check=False).stdout
    if not names:
        return Hashes(uuid.uuid4().hex, {})  # Outside of a checkout a change can't be seen, so each run starts anew.
    files = [name for name in sorted(names.split("\0")) if (config.rootpath / name).is_file()]
    code = {name: hashlib.sha256((config.rootpath / name).read_bytes()).hexdigest() for name in files}
    pages = {name: code.pop(name) for name in files if _is_page(name)}
    tests = {name: code.pop(name) for name in files if Path(name).match("test_*.py")}
    test_files = {name: _hash_of(own, _pages_read_by(name, config.rootpath, pages)) for name, own in tests.items()}
    return Hashes(_hash_of(code), test_files)


def _is_page(name: str) -> bool:
    """Whether the file is only documentation. errors.md is not, since `relaxc explain` reads it."""
    return (name.endswith(".md") or name.startswith("docs/images/")) and name != "docs/reference/errors.md"


def _pages_read_by(test_file: str, root: Path, pages: dict[str, str]) -> dict[str, str]:
    """Return the pages whose file names occur in the test file, or all pages if it is among READ_ALL_PAGES."""
    text = (root / test_file).read_text()
    return {name: own for name, own in pages.items() if test_file.startswith(READ_ALL_PAGES) or Path(name).name in text}


def _hash_of(*values: object) -> str:
    return hashlib.sha256(repr(values).encode()).hexdigest()


class Selection:
    """Leaves out the tests that have passed."""

    def __init__(self, passed: list[str]) -> None:
        self._passed = set(passed)

    def pytest_collection_modifyitems(self, items: list[pytest.Item]) -> None:
        items[:] = [item for item in items if item.nodeid not in self._passed]


class Record:
    """Appends each test to the file as soon as it has passed, so that a killed run loses nothing."""

    def __init__(self, path: Path, header: str, test_files: dict[str, str]) -> None:
        lines = path.read_text().splitlines() if path.exists() else []
        if lines[:1] != [header]:
            lines = [header]
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(f"{header}\n")
        self._path, self._test_files = path, test_files
        tests = (line.partition(" ")[2] for line in lines[1:])
        self.earlier = [test for test, line in zip(tests, lines[1:], strict=True) if line == self._line(test)]
        self._not_passed: set[str] = set()

    def _line(self, test: str) -> str:
        return f"{self._test_files.get(test.partition('::')[0])} {test}"

    @pytest.hookimpl(optionalhook=True)
    def pytest_configure_node(self, node) -> None:
        """Give all processes of xdist the same list, also a process that replaces a crashed one."""
        node.workerinput["passed_tests"] = self.earlier

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if not report.passed:
            self._not_passed.add(report.nodeid)
        elif report.when == "teardown" and report.nodeid not in self._not_passed:
            with self._path.open("a") as file:
                file.write(f"{self._line(report.nodeid)}\n")

    def pytest_report_header(self) -> list[str]:
        text = f"skipping {len(self.earlier)} tests that have passed with this code; delete {self._path} to run them"
        return [text] if self.earlier else []

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        if self.earlier:
            terminalreporter.write_line(f"{len(self.earlier)} further tests have passed in earlier runs")

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        if self.earlier and session.exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED:
            session.exitstatus = pytest.ExitCode.OK
