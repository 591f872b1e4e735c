"""Finds the files of relaxc that are not Python (grammar, templates, runtime sources, specs), the cache and the cores.

An installed package has these files in `relaxc/_share/`. A checkout has them beside the package.
"""

from __future__ import annotations

import os
from pathlib import Path

from relaxc.errors import UsageError

PACKAGE = Path(__file__).resolve().parent
FOLDERS = ("grammar", "codegen", "runtime", "specs")
PLAN_LISTING = "relaxc-plan.json"
"""The listing of a plan's files. A folder is a plan if it has this file, so no other program may use its name."""
PLAN_SPEC = "spec.relax"
"""The file of a plan with the spec that it was compiled from."""


class MissingResource(UsageError):
    """A folder of relaxc is missing, so the installation is damaged."""


def folder(name: str) -> Path:
    """The path of the folder `name`, one of FOLDERS. Raises MissingResource if it does not exist."""
    candidates = (PACKAGE / "_share" / name, PACKAGE.parent / name)
    for candidate in candidates:
        if candidate.is_dir():
            return candidate
    places = " nor in ".join(str(candidate.parent) for candidate in candidates)
    raise MissingResource(f"relaxc's own folder {name!r} is neither in {places}: install relaxc again")


def cache_folder() -> Path:
    """The folder for files that relaxc can make again: $RELAXC_CACHE, or `relaxc` in the user's cache.

    The folder may not exist, or not be writable.
    """
    if chosen := os.environ.get("RELAXC_CACHE"):
        return Path(chosen)
    # expanduser() of pathlib raises an error for a user without a home; this one returns a path that can't be written
    return Path(os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache")) / "relaxc"  # noqa: PTH111


def usable_cores() -> int:
    """The number of cores that this process may run on. Only Linux can limit a process to some of the cores."""
    return len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
