"""The folder of `relaxed.save()`. Each process writes its own part, so the hosts need not share a file system.

    FOLDER/iteration-000001000-20260101T120000.000/     one checkpoint: the iteration, and the time of the save
        worker-0-of-4/                                  a part: a checkpoint of torch.distributed.checkpoint
            checksums.json                              the SHA-256 of its other files
        worker-1-of-4.partial/                          a part that is being written; it is renamed at the end
        finished                                        all workers have written their parts

The parts of a sharded worker are named `worker-0-of-4-shard-1-of-2`. Older checkpoints are deleted only after the new
checkpoint is finished.
"""

from __future__ import annotations

import hashlib
import json
import os
import re
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import NamedTuple

from relaxc.errors import ExchangeError

CHECKSUMS, FINISHED = "checksums.json", "finished"
CHECKPOINT_NAME = re.compile(r"iteration-(\d+)-[\dT.]+")
PART_NAME = re.compile(r"worker-(\d+)-of-(\d+)(?:-shard-(\d+)-of-(\d+))?")


class Place(NamedTuple):
    """The position of a process among the workers, and among the shards of its worker."""

    rank: int
    workers: int
    shard: int = 0
    shards: int = 1

    def __str__(self) -> str:
        shard = f"-shard-{self.shard}-of-{self.shards}" if self.shards > 1 else ""
        return f"worker-{self.rank}-of-{self.workers}{shard}"


@dataclass(frozen=True)
class StoredCheckpoint:
    """A checkpoint as this process sees it. It has at least one part."""

    path: Path
    parts: tuple[Place, ...]
    is_finished: bool

    @property
    def workers(self) -> int:
        return self.parts[0].workers

    def parts_of(self, rank: int, reader: Place) -> list[Path]:
        """Return the parts of saved worker `rank` that `reader` needs, or none if one of them is missing.

        With another number of shards, the reader needs the parts of all shards.
        """
        shards = self.parts[0].shards
        needed = [reader.shard] if shards == reader.shards else range(shards)
        places = [Place(rank, self.workers, shard, shards) for shard in needed]
        return [self.path / str(place) for place in places] if set(places) <= set(self.parts) else []


def checkpoint_name(iteration: int, seconds: float) -> str:
    """The name of a checkpoint. The alphabetical order of the names is the order of their iterations."""
    return f"iteration-{iteration:09d}-{datetime.fromtimestamp(seconds, UTC):%Y%m%dT%H%M%S.%f}"[:-3]


def iteration_of(name: str) -> int:
    return int(name.split("-")[1])


def _checkpoint_paths(folder: Path) -> list[Path]:
    return [path for path in folder.glob("iteration-*") if CHECKPOINT_NAME.fullmatch(path.name)]


def stored_checkpoints(folder: Path) -> dict[str, StoredCheckpoint]:
    """Return the checkpoints in a folder by name. The folder need not exist.

    Raises ExchangeError (RX0703) if the path is a file or a single checkpoint, so that the run doesn't begin anew.
    """
    if folder.is_file() or any(PART_NAME.fullmatch(part.name) for part in folder.glob("worker-*-of-*")):
        raise ExchangeError(
            "RX0703", f"{folder} is a file or a single checkpoint, and not a folder of checkpoints",
            "pass the folder that save() was given, which has folders named iteration-*",
        )  # fmt: skip
    found = {}
    for path in _checkpoint_paths(folder):
        matches = (PART_NAME.fullmatch(part.name) for part in path.glob("worker-*"))
        parts = sorted(Place(*(int(number) for number in match.groups() if number)) for match in matches if match)
        if parts:
            found[path.name] = StoredCheckpoint(path, tuple(parts), (path / FINISHED).exists())
    return found


@contextmanager
def new_part(part: Path) -> Iterator[Path]:
    """Yield an empty folder, which gets checksums and the name `part` if the block succeeds. Raises OSError."""
    partial = part.with_name(f"{part.name}.partial")
    partial.mkdir(parents=True)
    try:
        yield partial
        (partial / CHECKSUMS).write_text(json.dumps({file.name: _digest(file) for file in partial.iterdir()}))
        _flush(partial / CHECKSUMS, partial)
        partial.rename(part)
        _flush(part.parent, part.parent.parent)
    finally:
        shutil.rmtree(partial, ignore_errors=True)


def verify_part(part: Path) -> None:
    """Raises ExchangeError (RX0702) if a file of the part is missing or has changed."""
    try:
        expected = json.loads((part / CHECKSUMS).read_text())
        damaged = [name for name in expected if not (part / name).exists() or _digest(part / name) != expected[name]]
    except (FileNotFoundError, ValueError):
        damaged = [CHECKSUMS]
    if damaged:
        raise ExchangeError(
            "RX0702", f"the file {part / damaged[0]} of the checkpoint is damaged or missing",
            "restore it from a copy; to begin anew, delete the folder",
        )  # fmt: skip


def finish_checkpoint(checkpoint: Path) -> list[str]:
    """Mark a checkpoint as finished, and delete the older ones. Return the names of the checkpoints ahead of it."""
    (checkpoint / FINISHED).touch()
    _flush(checkpoint)
    for path in _checkpoint_paths(checkpoint.parent):
        if path != checkpoint and iteration_of(path.name) <= iteration_of(checkpoint.name):
            shutil.rmtree(path, ignore_errors=True)  # other processes delete the same files
    return sorted(name for name in stored_checkpoints(checkpoint.parent) if name > checkpoint.name)


def _digest(file: Path) -> str:
    with file.open("rb") as opened:
        return hashlib.file_digest(opened, "sha256").hexdigest()


def _flush(*paths: Path) -> None:
    """Wait until files and folders are on the disk, so that they survive the loss of the host's power."""
    for path in paths:
        descriptor = os.open(path, os.O_RDONLY)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)
