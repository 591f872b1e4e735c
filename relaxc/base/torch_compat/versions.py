"""Checks the torch version against the tested versions."""

import os
import re

from relaxc.base.log import warn_once
from relaxc.errors import BuildError

OLDEST_TORCH = (2, 15)
"""The first version with a build for Python 3.15."""
NEWEST_TORCH = (2, 16)


def _release(version: str) -> tuple[int, ...]:
    return tuple(map(int, re.findall(r"\d+", version)[:2]))


def refuse_old_torch(version: str) -> None:
    """Raise BuildError (RX0569) if relaxc can't train with this version of torch."""
    if _release(version) < OLDEST_TORCH:
        oldest = "{}.{}".format(*OLDEST_TORCH)
        message = f"torch {version} is installed, and relaxc trains with torch {oldest} or newer"
        raise BuildError("RX0569", message, f"pip install 'torch>={oldest}'")


def warn_if_torch_is_untested(version: str) -> None:
    """Warn on rank 0 if torch is newer than the tested versions, since its private names may have changed."""
    if _release(version) > NEWEST_TORCH and os.environ.get("RANK", "0") == "0":
        newest = "{}.{}".format(*NEWEST_TORCH)
        warn_once(
            f"relaxc was tested with torch {newest} and older versions, but not with {version}. "
            "Compare the first losses with the losses of a run without relaxc"
        )
