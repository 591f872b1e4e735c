"""The logger `relaxc`: visible by default, and subject to the application's configuration except under `relaxc run`."""

import os
import re
import subprocess
import sys

import pytest
from cases import one_in

from relaxc.base.run_environment import LOG_LEVEL
from relaxc.cli.main import status

LINES = """
from relaxc.base.log import logger
logger.debug("detail")
logger.info("joined %d", 1)
logger.warning("lost")
"""
BASIC = "logging.basicConfig(format='%(levelname)s %(module)s %(message)s'"


@pytest.mark.parametrize(
    ("configuration", "lines"),
    [
        ("", ["relaxc: joined 1", "relaxc: lost"]),
        ("logging.getLogger('relaxc').setLevel('WARNING')", ["relaxc: lost"]),
        ("logging.getLogger('relaxc').setLevel('ERROR')", []),
        ("logging.getLogger().setLevel('ERROR')", []),
        ("logging.disable()", []),
        ("logging.getLogger('relaxc').addHandler(logging.NullHandler())", []),
        (f"{BASIC})", ["WARNING <string> lost"]),
        (f"{BASIC}, level='INFO')", ["INFO <string> joined 1", "WARNING <string> lost"]),
    ],
)
def test_lines_are_visible_once_unless_the_application_decides_otherwise(configuration: str, lines: list[str]) -> None:
    script = f"import logging, relaxc.base.log\nassert not logging.root.handlers\n{configuration}{LINES}"
    result = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True)
    assert (result.stdout, result.stderr.splitlines()) == ("", lines)


@pytest.mark.parametrize(
    "configuration",
    one_in(
        2,
        [
            "",
            f"{BASIC})",
            f"{BASIC}, level='DEBUG', stream=sys.stdout, force=True)",
            "logging.config.dictConfig({'version': 1, 'disable_existing_loggers': True})",
            "logging.disable()",
            "logging.root.addHandler(logging.NullHandler())",
            "[logging.getLogger(name).setLevel('ERROR') for name in list(logging.root.manager.loggerDict)]",
            "sys.stderr = io.StringIO()",
            "sys.stderr = io.TextIOWrapper(sys.stderr.detach())",
        ],
    ),
)
def test_under_relaxc_run_no_script_changes_the_lines(configuration: str, capfd: pytest.CaptureFixture[str]) -> None:
    assert output_of_run([], configuration, capfd) == ("", ["relaxc: joined 1", "relaxc: lost"])


@pytest.mark.parametrize(
    ("level", "lines"), [("debug", ["detail", "joined 1", "lost"]), ("warning", ["lost"]), ("error", [])]
)
def test_relaxc_run_has_an_option_for_the_level(
    level: str, lines: list[str], capfd: pytest.CaptureFixture[str]
) -> None:
    assert output_of_run(["--log-level", level], "", capfd) == ("", [f"relaxc: {line}" for line in lines])


@pytest.mark.parametrize("variables", [{}, {LOG_LEVEL: "20"}])
def test_a_line_does_not_begin_within_a_progress_bar(variables: dict[str, str]) -> None:
    script = f"import tqdm\nbar = tqdm.tqdm(total=2){LINES}"
    result = subprocess.run([sys.executable, "-c", script], env=os.environ | variables, capture_output=True, check=True)
    assert re.findall(rb"\r(relaxc: .*)\n", result.stderr) == [b"relaxc: joined 1", b"relaxc: lost"]


def test_a_closed_stderr_does_not_end_the_script(capfd: pytest.CaptureFixture[str]) -> None:
    assert output_of_run([], "os.close(2)", capfd) == ("", [])


def output_of_run(options: list[str], configuration: str, capfd: pytest.CaptureFixture[str]) -> tuple[str, list[str]]:
    """Return the stdout and the lines of stderr of a script. Its status of 3 avoids the note that it hasn't trained."""
    script = f"import io, logging.config, os, sys, relaxc.base.log\n{configuration}{LINES}sys.exit(3)"
    assert status(["run", *options, "--", sys.executable, "-c", script]) == 3
    output = capfd.readouterr()
    return output.out, output.err.splitlines()


def test_advice_is_shown_once_in_a_script_that_silences_warnings() -> None:
    script = "from relaxc.base.log import warn_once\nfor _ in range(3): warn_once('50% of it')"
    result = subprocess.run([sys.executable, "-W", "ignore", "-c", script], capture_output=True, text=True, check=True)
    assert result.stderr == "relaxc: 50% of it\n"
