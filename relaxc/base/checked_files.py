"""Cache files with a checksum: a truncated or corrupt file counts as a cache miss."""

import contextlib
import hashlib
import os
import tempfile
from pathlib import Path

DIGEST_SIZE = hashlib.sha256().digest_size


def read(path: Path) -> bytes | None:
    """The bytes that `write` stored at `path`. None if the file is missing, unreadable or damaged."""
    try:
        raw = path.read_bytes()
    except OSError:
        return None
    digest, content = raw[:DIGEST_SIZE], raw[DIGEST_SIZE:]
    return content if hashlib.sha256(content).digest() == digest else None


def write(path: Path, content: bytes) -> bool:
    """Store `content` at `path`, with a checksum, and replace the file in one step.

    Other processes may read and write the same file meanwhile. Return False if it can't be written.
    """
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        handle, temporary = tempfile.mkstemp(dir=path.parent, prefix=path.name)
    except OSError:
        return False
    try:
        with os.fdopen(handle, "wb") as file:
            file.write(hashlib.sha256(content).digest() + content)
        Path(temporary).replace(path)
    except OSError:
        with contextlib.suppress(OSError):
            Path(temporary).unlink()
        return False
    return True
