"""The logger `relaxc`: visible by default, and subject to the application's configuration."""

from __future__ import annotations

import subprocess
import sys

import pytest

LINES = """
from relaxc.log import logger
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
    script = f"import logging, relaxc.log\nassert not logging.root.handlers\n{configuration}{LINES}"
    result = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True)
    assert (result.stdout, result.stderr.splitlines()) == ("", lines)


def test_advice_is_shown_once_in_a_script_that_silences_warnings() -> None:
    script = "from relaxc.log import advise\nfor _ in range(3): advise('50% of it')"
    result = subprocess.run([sys.executable, "-W", "ignore", "-c", script], capture_output=True, text=True, check=True)
    assert result.stderr == "relaxc: 50% of it\n"
