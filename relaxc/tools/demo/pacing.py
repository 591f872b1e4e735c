"""Gives the demo a slow link without any privilege, by limiting the rate of each TCP connection (TCP pacing).

This doesn't model a shared link, since each connection gets the full rate. It suits the demo, whose two
processes use one connection at a time.
"""

import os
from pathlib import Path

from relaxc.build.single_file import build_single_file

SOURCE = Path(__file__).with_name("pacing.cpp")


def pacing_variables(megabits: float) -> dict[str, str]:
    """Return the environment variables that limit each connection of a process to this rate. Raises BuildError."""
    rate = f"-DBYTES_PER_SECOND={round(megabits * 1e6 / 8)}"
    library = build_single_file(SOURCE, "-shared", "-fPIC", rate, what="the rate limit of the demo")
    # LD_PRELOAD can't hold a path with a space, so it gets only the file's name.
    added = {"LD_PRELOAD": library.name, "LD_LIBRARY_PATH": str(library.parent)}
    return {name: os.pathsep.join(filter(None, [os.environ.get(name), value])) for name, value in added.items()}
