"""The result of one check of `relaxc doctor`."""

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
    """A row of the table. `detail` describes the result of the check, and `help` says what to do, if anything."""

    name: str
    level: Level
    detail: str
    help: str = ""
