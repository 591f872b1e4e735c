"""The result of one check of `relaxc doctor`."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum


class Level(StrEnum):
    OK = "ok"
    WARN = "warn"
    """relaxc works, with a limitation."""
    MISSING = "missing"
    """relaxc can't compile or attach plans without it."""


@dataclass(frozen=True, slots=True)
class Finding:
    """`detail` describes the result of the check. `help` says how to improve it, and is empty if there is nothing to
    do."""

    name: str
    level: Level
    detail: str
    help: str = ""
