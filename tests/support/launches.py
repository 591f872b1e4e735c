"""Runs the cases of a script of sharded training on 2 hosts of 2 ranks, and reads their results."""

import json
import re
import sys
from collections.abc import Sequence
from contextlib import chdir
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from emulated_hosts import skip_without_hosts
from folders import FSDP_SCRIPTS
from forked_python import forked_python
from torchrun import output_of, start_command

LAUNCH = FSDP_SCRIPTS / "launch.py"
RULE = "If the script sums or counts local shards, it must do so over"
"""The line of the log with the rule of `--shards`."""


def launch(
    options: str | None, imports: str, script: Path, cases: Sequence[str], network: str = "", folder: Path | None = None
) -> dict[str, Any]:
    """Run the cases under `relaxc run` with these `options`, or without relaxc, and return `results_in` the output."""
    command = [*forked_python(*imports.split(",")), str(LAUNCH), imports, str(script), *cases]
    if options is not None:
        command = [sys.executable, "-m", "relaxc", "run", *options.split(), "--", *command]
    if network:
        skip_without_hosts()
        command = [sys.executable, "-m", "relaxc", "hosts", "--hosts", "2", "--network", network, "--", *command]
    with TemporaryDirectory() as temporary, chdir(folder or temporary):
        return results_in(output_of(start_command(*command)))


def results_in(output: str) -> dict[str, Any]:
    """Return the result of each case, with the `log` before it and the whole `output`."""
    found = re.findall(r"(.*?)^case (\w+) ([^\n]*)$", output, re.MULTILINE | re.DOTALL)
    assert found, output
    decode = json.JSONDecoder().raw_decode  # Another process may print between a result and its line break.
    return {name: {**decode(result)[0], "log": log, "output": output} for log, name, result in found}
