"""Progress lines of a build."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable

Report = Callable[[str], None]
"""Takes one line of progress, without a line end."""


def on_stderr(line: str) -> None:
    """Print a line on stderr, in local rank 0 only: under torchrun all workers of a node request the same build."""
    if os.environ.get("LOCAL_RANK", "0") == "0":
        on_any_rank(line)


def on_any_rank(line: str) -> None:
    """Print a line on stderr. Any rank may be the one that builds, since it got the lock first."""
    sys.stderr.write(f"relaxc: {line}\n")
    sys.stderr.flush()
