"""Writes the reports and pictures that a user has asked for."""

from contextlib import suppress
from pathlib import Path


def write_output(path: Path, content: bytes) -> None:
    """Write a file. Raises OSError, and then leaves no empty or partial file. A device or a link is never removed."""
    file = path.open("wb")
    try:
        with file:
            file.write(content)
    except OSError:
        if path.is_file() and not path.is_symlink():
            with suppress(OSError):  # The failed write is the error to report.
                path.unlink()
        raise
