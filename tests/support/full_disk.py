"""Simulates a full disk: files can be created, but they take no byte."""

import io
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from unittest.mock import patch


@contextmanager
def full_disk(folder: Path) -> Iterator[None]:
    """Send all writes to files in `folder` to /dev/full, which fails as a full disk does."""
    real_open = io.open

    def open_(*args: Any, **kwargs: Any) -> Any:
        file = real_open(*args, **kwargs)
        if file.writable() and Path(f"/proc/self/fd/{file.fileno()}").resolve().is_relative_to(folder.resolve()):
            with real_open("/dev/full", "wb") as full:
                os.dup2(full.fileno(), file.fileno())
        return file

    with patch("io.open", open_), patch("builtins.open", open_):
        yield
