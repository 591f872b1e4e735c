"""Reads the state of a plan from a checkpoint of torch.distributed.checkpoint that any number of workers has saved."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

from relaxc.errors import ExchangeError
from relaxc.runtime.state.sharded_state import SHARD, ShardedState

RANK = re.compile(r"/rank(\d+)(/|$)")


def read_checkpoint(folder: str | Path, key: str, sharding: ShardedState, rank: int, workers: int) -> dict[str, Any]:
    """Return the entries under `key` that `load_state_dict` needs. All processes must call it.

    With another number of workers it needs the values of all ranks, and else only the values of its own rank.

    Raises ExchangeError (RX0606) if the checkpoint has no such state.
    """
    from torch.distributed.checkpoint.filesystem import FileSystemReader
    from torch.distributed.checkpoint.metadata import TensorStorageMetadata
    from torch.distributed.checkpoint.state_dict_loader import load

    reader = FileSystemReader(folder)
    start = f"{key}."
    entries = reader.read_metadata().state_dict_metadata
    saved = {name.removeprefix(start): entry for name, entry in entries.items() if name.startswith(start)}
    saved = {name: entry for name, entry in saved.items() if not name.startswith(SHARD)}
    if "workers" not in saved:
        raise ExchangeError(
            "RX0606", f"the checkpoint has no state of a plan under {key!r}",
            'save {"relaxed": relaxed.state_dict()} with torch.distributed.checkpoint, and name its key',
        )  # fmt: skip
    number: dict[str, Any] = {"workers": 0}
    load({key: number}, storage_reader=reader)
    state: dict[str, Any] = {}
    for name, entry in saved.items():
        of_rank = RANK.search(name)
        if number["workers"] == workers and of_rank is not None and int(of_rank[1]) != rank:
            continue
        if isinstance(entry, TensorStorageMetadata):
            if sharding.has_same_part(name):
                state[name] = sharding.empty(name, entry.size, entry.properties.dtype)
        else:
            state[name] = 0
    load({key: state}, storage_reader=reader)
    return state | {name: None for name in saved if not sharding.has_same_part(name)}
