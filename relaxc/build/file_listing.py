"""Listings: a JSON file in a folder with the size and SHA-256 of every other file, by which damage is noticed."""

from __future__ import annotations

import hashlib
import os
from pathlib import Path

import msgspec


class ListedFile(msgspec.Struct, frozen=True):
    bytes: int
    sha256: str


class Listing(msgspec.Struct, frozen=True):
    """`files` are keyed by their relative POSIX path."""

    files: dict[str, ListedFile]


def write_listing(folder: Path, name: str) -> None:
    """List all files of `folder` in its file `name`, and flush them all to disk."""
    paths = sorted(p for p in folder.rglob("*") if p.is_file() and p != folder / name)
    listing = Listing({p.relative_to(folder).as_posix(): ListedFile(p.stat().st_size, _sha256(p)) for p in paths})
    (folder / name).write_bytes(msgspec.json.format(msgspec.json.encode(listing), indent=2))
    for path in [*paths, folder / name]:
        _flush_to_disk(path)


def read_listing(folder: Path, name: str) -> Listing | None:
    """The listing `name` of `folder`, or None if it is missing or cut short."""
    try:
        return msgspec.json.decode((folder / name).read_bytes(), type=Listing)
    except (OSError, msgspec.DecodeError):
        return None


def first_damaged(folder: Path, listing: Listing) -> str | None:
    """The first listed file that is missing or differs from the listing, or None."""
    return next((name for name, file in listing.files.items() if not _is_intact(folder / name, file)), None)


def is_complete(folder: Path, name: str) -> bool:
    """Whether `folder` has the listing `name`, and every listed file is intact."""
    listing = read_listing(folder, name)
    return listing is not None and first_damaged(folder, listing) is None


def _is_intact(path: Path, file: ListedFile) -> bool:
    try:
        return path.stat().st_size == file.bytes and _sha256(path) == file.sha256
    except OSError:
        return False


def _sha256(path: Path) -> str:
    with path.open("rb") as stream:
        return hashlib.file_digest(stream, "sha256").hexdigest()


def _flush_to_disk(path: Path) -> None:
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
