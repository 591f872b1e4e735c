"""The environment variables by which `relaxc run` reaches the processes of its command."""

from __future__ import annotations

import os
from pathlib import Path

SPEC = "RELAXC_SPEC"
"""The spec of each `relaxc.DistributedDataParallel` that is given none. `relaxc run` sets it to a plan's folder."""

ATTACH = "RELAXC_RUN_ATTACH"
"""Keyword arguments of `Plan.attach` as JSON. The arguments that a script gives to the wrapper take precedence."""

MARKER = "RELAXC_RUN_MARKER"
"""A file that exists until a process of the command has attached this spec."""


def note_attached(plan: Path | None) -> None:
    """If `plan` is the plan of `relaxc run`, delete the marker, and its variable in this process."""
    if MARKER in os.environ and str(plan) == os.environ.get(SPEC):
        Path(os.environ.pop(MARKER)).unlink(missing_ok=True)
