"""A fingerprint of the installed relaxc, so that a cached plan is not used after relaxc itself has changed."""

from __future__ import annotations

import os
from collections.abc import Iterator
from functools import cache
from pathlib import Path

from relaxc import resources
from relaxc.build.cache import key_of
from relaxc.version import __version__

SUFFIXES = (".py", ".j2", ".h", ".relax", ".lark")


@cache
def fingerprint() -> str:
    """A hash of the version and of the paths, sizes and times of all source files.

    The version alone is not enough: the files of a checkout change without it. The hash is computed once, since a
    process goes on with the modules that it has loaded.
    """
    folders = [resources.PACKAGE, *(resources.folder(name) for name in resources.FOLDERS if name != "docs")]
    return key_of([__version__, *(line for folder in folders for line in _describe_files(folder))])


def _describe_files(folder: Path | str) -> Iterator[str]:
    """Yield the path, size and time of each source file. `Path.rglob` would slow down every `relaxc.compile`."""
    for entry in sorted(os.scandir(folder), key=lambda entry: entry.name):
        if entry.name.endswith(SUFFIXES):
            status = entry.stat()
            yield f"{entry.path} {status.st_size} {status.st_mtime_ns}"
        elif entry.is_dir() and entry.name != "__pycache__":
            yield from _describe_files(entry.path)
