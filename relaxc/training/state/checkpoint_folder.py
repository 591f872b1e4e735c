"""The folder of `relaxed.save()`. Each process writes its own part, so the hosts need not share a file system.

    FOLDER/iteration-000001000-20260101T120000.000/     one checkpoint: the iteration, and the time of the save
        worker-0-of-4/                                  a part: a checkpoint of torch.distributed.checkpoint
            checksums.json                              the SHA-256 of its other files, written last
            rung                                        the position of the plan in the ladder, if the run has chosen it
        finished                                        all workers have written their parts

The parts of a sharded worker are named `worker-0-of-4-shard-1-of-2`. If the hosts are the workers, the names count
processes, and end in a checksum of their hosts: `worker-0-of-4-hosts-123`. Older checkpoints are deleted only after the
new checkpoint is finished. Paths are strings, since they may be URLs of fsspec. Nothing is renamed, as S3 can't.
"""

from __future__ import annotations

import hashlib
import json
import os
import re
import shutil
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, NamedTuple

from relaxc.errors import ExchangeError

CHECKSUMS, FINISHED, RUNG_FILE = "checksums.json", "finished", "rung"
CHECKPOINT_NAME = re.compile(r"iteration-(\d+)-\d{8}T\d{6}\.\d+")
PART_NAME = re.compile(r"worker-(\d+)-of-(\d+)(?:-shard-(\d+)-of-(\d+))?(?:-hosts-(\d+))?")
TIME_FORMAT = "%Y%m%dT%H%M%S.%f"


class Place(NamedTuple):
    """The position of a process among the workers, and among the shards of its worker."""

    rank: int
    workers: int
    shard: int = 0
    shards: int = 1
    grouping: int = 0
    """See ScheduledPlan.grouping."""

    @property
    def run(self) -> tuple[int, int]:
        """A value that is equal for two runs if each rank has the same part of the plan's state in both."""
        return self.workers, self.grouping

    def __str__(self) -> str:
        shard = f"-shard-{self.shard}-of-{self.shards}" if self.shards > 1 else ""
        hosts = f"-hosts-{self.grouping}" if self.grouping else ""
        return f"worker-{self.rank}-of-{self.workers}{shard}{hosts}"


@dataclass(frozen=True)
class StoredCheckpoint:
    """A checkpoint as this process sees it."""

    path: str
    parts: tuple[Place, ...] = ()
    is_finished: bool = False

    def parts_of(self, rank: int, reader: Place) -> list[str]:
        """Return the parts of saved worker `rank` that `reader` needs, or none if one of them is missing.

        With another number of shards, the reader needs the parts of all shards.
        """
        first = self.parts[0] if self.parts else reader
        needed = [reader.shard] if first.shards == reader.shards else range(first.shards)
        places = [first._replace(rank=rank, shard=shard) for shard in needed]
        return [f"{self.path}/{place}" for place in places] if set(places) <= set(self.parts) else []


def address_of(folder: str | Path) -> str:
    """Return the URL or the absolute path of a folder. Raises ExchangeError (RX0704) for a URL that can't be used."""
    text = os.fspath(folder)
    if re.match(r"\w{2,}:/[^/]", text):
        raise ExchangeError("RX0704", f"{text} is a URL that has lost a slash", "pass a URL as a string, not as a Path")
    if "://" not in text:
        return str(Path(text).expanduser().absolute())
    try:
        _file_system(text)
    except (ImportError, ValueError) as error:
        raise ExchangeError(
            "RX0704", f"fsspec can't open {text} ({error})",
            "install its package for this protocol, such as s3fs or gcsfs, or pass a local folder",
        ) from error  # fmt: skip
    return text.rstrip("/")


def checkpoint_name(iteration: int, seconds: float) -> str:
    """Return the name of a checkpoint. The alphabetical order of the names is the order of their iterations."""
    return f"iteration-{iteration:09d}-{datetime.fromtimestamp(seconds, UTC):{TIME_FORMAT}}"[:-3]


def iteration_of(name: str) -> int:
    return int(name.split("-")[1])


def seconds_of(name: str) -> float:
    return datetime.strptime(name.split("-")[2], TIME_FORMAT).replace(tzinfo=UTC).timestamp()


def stored_checkpoint(path: str) -> StoredCheckpoint:
    """List the parts in a folder, which need not exist. The parts may be incomplete."""
    names = _names_in(path)
    matches = filter(None, map(PART_NAME.fullmatch, names))
    parts = sorted(Place(**{f: int(n) for f, n in zip(Place._fields, m.groups(), strict=True) if n}) for m in matches)
    return StoredCheckpoint(path, tuple(parts), FINISHED in names)


def stored_checkpoints(folder: str) -> dict[str, StoredCheckpoint]:
    """Return the checkpoints in a folder by name, the oldest first. The folder need not exist.

    Raises ExchangeError (RX0703) if the path is a file or a single checkpoint, so that the run doesn't begin anew.
    """
    if _file_system(folder).isfile(folder) or stored_checkpoint(folder).parts:
        raise ExchangeError(
            "RX0703", f"{folder} is a file or a single checkpoint, and not a folder of checkpoints",
            "pass the folder that has folders named iteration-*; to go back, move the newer ones out of it",
        )  # fmt: skip
    names = filter(CHECKPOINT_NAME.fullmatch, _names_in(folder))
    return {name: stored_checkpoint(f"{folder}/{name}") for name in names}


@contextmanager
def new_part(part: str, rung: int | None = None) -> Iterator[None]:
    """Make an empty folder. It gets its checksums if the block succeeds, and is deleted otherwise. Raises OSError."""
    remove(part)
    _file_system(part).makedirs(part, exist_ok=True)
    try:
        yield
        if rung is not None:
            _write(f"{part}/{RUNG_FILE}", str(rung))
        _write(f"{part}/{CHECKSUMS}", json.dumps({name: _digest(f"{part}/{name}") for name in _names_in(part)}))
    except BaseException:
        remove(part)
        raise


def saved_rung(stored: StoredCheckpoint) -> int:
    """Return the rung of a checkpoint, or -1. A resume needs it first, since the parts' names depend on the plan."""
    for place in stored.parts:
        with suppress(OSError, ValueError):
            return int(_file_system(stored.path).cat_file(f"{stored.path}/{place}/{RUNG_FILE}"))
    return -1


def damaged_file(part: str) -> str:
    """Return the path of a file of the part that is missing or has changed, or an empty string."""
    name = CHECKSUMS
    with suppress(FileNotFoundError, ValueError):
        for name, digest in json.loads(_file_system(part).cat_file(f"{part}/{CHECKSUMS}")).items():
            if _digest(f"{part}/{name}") != digest:
                break
        else:
            return ""
    return f"{part}/{name}"


def mark_finished(checkpoint: str) -> None:
    _write(f"{checkpoint}/{FINISHED}", "")


def remove_older(folder: str, name: str, keep: int | None) -> None:
    """Delete the finished checkpoints before `name`, so that `keep` checkpoints are left. None keeps all."""
    finished = [other for other, each in stored_checkpoints(folder).items() if each.is_finished and other != name]
    older = [other for other in reversed(finished) if iteration_of(other) < iteration_of(name)]
    replaced = [other for other in finished if iteration_of(other) == iteration_of(name)]
    for other in replaced + ([] if keep is None else older[keep - 1 :]):
        remove(f"{folder}/{other}")


def remove(path: str) -> None:
    """Delete a folder as far as possible. Other processes may delete the same files meanwhile."""
    with suppress(OSError):
        _file_system(path).rm_file(f"{path}/{FINISHED}")  # first, so that the next save deletes any files that stay
    if "://" not in path:
        shutil.rmtree(path, ignore_errors=True)  # fsspec would stop at the first file that is gone
    else:
        with suppress(OSError):
            _file_system(path).rm(path, recursive=True)


def _file_system(path: str) -> Any:
    import fsspec

    return fsspec.url_to_fs(path)[0] if "://" in path else fsspec.filesystem("file")


def _names_in(folder: str) -> list[str]:
    file_system = _file_system(folder)
    file_system.invalidate_cache()  # other processes write too
    try:
        return sorted(path.rstrip("/").rpartition("/")[2] for path in file_system.ls(folder, detail=False))
    except FileNotFoundError:
        return []


def _digest(file: str) -> str:
    digest = hashlib.sha256()
    with _file_system(file).open(file, "rb") as opened:
        while block := opened.read(1 << 20):
            digest.update(block)
    return digest.hexdigest()


def _write(file: str, text: str) -> None:
    """Write a file. On a local disk, wait until it and its folders would survive the loss of the host's power."""
    _file_system(file).pipe_file(file, text.encode())
    if "://" not in file:
        _flush(Path(file))
        for folder in Path(file).parents[:3]:
            with suppress(OSError):  # a mounted object store can't flush folders
                _flush(folder)


def _flush(path: Path) -> None:
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
