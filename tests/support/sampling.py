"""A plugin of pytest that runs a fixed sample of each parametrized test: `--all --sample-cases`.

Each function keeps the cases of `make test`, and at most MAX_EXTRA_CASES others. A function with the marker
`every_case` keeps all its cases.
"""

import random
import subprocess
import sys
from collections import defaultdict
from dataclasses import astuple, dataclass

import pytest

MAX_EXTRA_CASES = 2


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--sample-cases", action="store_true", help="with --all: run only a sample of each function's cases"
    )
    parser.addoption("--seed", default="0", help="draws another sample for --sample-cases")


def pytest_configure(config: pytest.Config) -> None:
    if not config.getoption("--sample-cases"):
        return
    if hasattr(config, "workerinput"):  # a process of xdist
        config.pluginmanager.register(CaseSampler(*config.workerinput["sample"]))
    else:
        config.pluginmanager.register(CaseSampler(config.getoption("--seed"), fast_tests(config)))


def fast_tests(config: pytest.Config) -> list[str]:
    """Return the tests of `make test`. Modules choose their cases on import, so another process must collect them."""
    command = [sys.executable, "-m", "pytest", "--collect-only", "--quiet", *config.args]
    listing = subprocess.run(command, cwd=config.invocation_params.dir, capture_output=True, text=True, check=False)
    if listing.returncode not in (pytest.ExitCode.OK, pytest.ExitCode.NO_TESTS_COLLECTED):
        raise pytest.UsageError(
            f"the tests of `make test` can't be collected:\n{listing.stdout[-2000:]}{listing.stderr}"
        )
    return [line for line in listing.stdout.splitlines() if "::" in line]


@dataclass(eq=False)
class CaseSampler:
    """Selects the cases."""

    seed: str
    fast_tests: list[str]

    @pytest.hookimpl(optionalhook=True)
    def pytest_configure_node(self, node) -> None:
        node.workerinput["sample"] = astuple(self)

    @pytest.hookimpl(tryfirst=True)  # The sample must not depend on the tests that -k leaves out.
    def pytest_collection_modifyitems(self, items: list[pytest.Item]) -> None:
        fast, extra_cases = set(self.fast_tests), defaultdict(list)
        for item in items:
            if item.nodeid not in fast and not item.get_closest_marker("every_case"):
                extra_cases[item.nodeid.partition("[")[0]].append(item)
        left_out = set()
        for function, cases in extra_cases.items():
            random.Random(f"{self.seed} {function}").shuffle(cases)
            left_out.update(cases[MAX_EXTRA_CASES:])
        items[:] = [item for item in items if item not in left_out]
