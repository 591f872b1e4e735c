"""Writes and reads the nested state of one process with torch.distributed.checkpoint, without collective calls.

Each tensor has its dotted path as its key. The key `objects` has all other values and the nesting, so that a reader
needs no state of the same structure beforehand: a new optimizer has none. Importing this module takes a second.
"""

from __future__ import annotations

import io
import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import torch
from torch.distributed.checkpoint import default_planner, state_dict_loader, state_dict_saver
from torch.distributed.checkpoint._fsspec_filesystem import FsspecReader
from torch.distributed.checkpoint.api import CheckpointException
from torch.distributed.checkpoint.filesystem import FileSystemReader
from torch.distributed.checkpoint.metadata import Metadata
from torch.distributed.checkpoint.planner import SavePlan
from torch.distributed.tensor._utils import compute_local_shape_and_global_offset
from torch.utils._pytree import tree_map_with_path

from relaxc.training.model.parameters import is_plain
from relaxc.training.model.sharded_parameter import as_dtensor, is_sharded
from relaxc.training.state.checkpoint import RUNG
from relaxc.training.state.checkpoint_folder import new_part
from relaxc.training.state.handover_messages import is_unwrapped, wrap

OBJECTS = "objects"
Layout = Callable[[Sequence[Any], bool], Any]
"""The type of `TrainingState.layout`."""


@dataclass(frozen=True)
class StoredTensor:
    """A placeholder for a tensor in the pickled `objects`."""

    key: str
    shape: tuple[int, ...]
    dtype: torch.dtype
    placements: tuple[Any, ...] | None


class _PartPlanner(default_planner.DefaultSavePlanner):
    """Saves one shard of each DTensor. The default planner would refuse a checkpoint that lacks the other shards."""

    def create_global_plan(self, all_plans: list[SavePlan]) -> tuple[list[SavePlan], Metadata]:
        self.global_plan, self.metadata = default_planner.create_default_global_save_plan(all_plans)
        return self.global_plan, self.metadata


def write_part(state: Mapping[str, Any], folder: str) -> None:
    """Write a nested state into a folder, with checksums. Raises OSError if it can't be written."""
    tensors: dict[str, torch.Tensor] = {}

    def take_tensor(path: Sequence[Any], value: Any) -> Any:
        if not isinstance(value, torch.Tensor) or not (is_plain(value) or is_sharded(value)):
            return value
        key = ".".join(map(str, _names(path)))
        while key in tensors:
            key += "'"
        tensors[key] = value.detach()
        return StoredTensor(key, tuple(value.shape), value.dtype, getattr(value, "placements", None))

    torch.save(tree_map_with_path(take_tensor, dict(state)), objects := io.BytesIO())
    tensors[OBJECTS] = torch.frombuffer(objects.getbuffer(), dtype=torch.uint8)
    with new_part(folder, state.get("plan", {}).get(RUNG)), _one_process():
        state_dict_saver.save(tensors, checkpoint_id=folder, planner=_PartPlanner(), no_dist=True)


def read_parts(folders: Sequence[str], sections: Sequence[str] | None, layout: Layout) -> list[dict[str, Any]]:
    """Return the state in each folder, or only its `sections`. All tensors are on the CPU. Raises OSError.

    The folders belong to shards of one worker. A tensor that was saved sharded is the same object in all returned
    states, and each folder fills a part of it.
    """
    shared: dict[str, torch.Tensor] = {}
    return [_read_state(folder, sections, layout, shared) for folder in folders]


def _read_state(
    folder: str, sections: Sequence[str] | None, layout: Layout, shared: dict[str, torch.Tensor]
) -> dict[str, Any]:
    reader = FsspecReader(folder) if "://" in folder else FileSystemReader(folder)
    tensors: dict[str, torch.Tensor] = {}

    def make_tensor(path: Sequence[Any], value: Any) -> Any:
        if not isinstance(value, StoredTensor):
            return value
        known = tensors if value.placements is None else shared
        if value.key not in known:
            known[value.key] = _empty(value, layout(_names(path), value.placements is not None))
        return tensors.setdefault(value.key, known[value.key])

    with _one_process():
        stored: Any = reader.read_metadata().state_dict_metadata[OBJECTS]
        encoded = torch.empty(stored.size, dtype=torch.uint8, device="cpu")
        state_dict_loader.load({OBJECTS: encoded}, storage_reader=reader, no_dist=True)
        # torch.distributed.checkpoint unpickles its metadata too: a checkpoint must come from a trusted source.
        objects = torch.load(io.BytesIO(encoded.numpy().tobytes()), map_location="cpu", weights_only=False)
        state: dict[str, Any] = tree_map_with_path(make_tensor, {name: objects[name] for name in sections or objects})
        state_dict_loader.load(tensors, storage_reader=reader, no_dist=True)
    return state


def with_dtensors(state: dict[str, Any], layout: Layout) -> dict[str, Any]:
    """Return a state that another worker has sent, with its DTensors on the mesh of this worker."""

    def convert(path: Sequence[Any], value: Any) -> Any:
        return wrap(layout(_names(path), True), value) if is_unwrapped(value) else value

    return dict(tree_map_with_path(convert, state, is_leaf=is_unwrapped))


def _empty(stored: StoredTensor, like: Any) -> torch.Tensor:
    """Return a tensor to read `stored` into. It is sharded as `like` if the shapes are equal, else as it was saved."""
    if like is None or (stored.placements is None and stored.shape != like.shape):
        return torch.empty(stored.shape, dtype=stored.dtype, device="cpu")
    placements: Any = like.placements if stored.shape == like.shape else stored.placements
    shape, _ = compute_local_shape_and_global_offset(stored.shape, like.device_mesh, placements)
    part = torch.empty(shape, dtype=stored.dtype, device="cpu")
    empty: torch.Tensor = as_dtensor(part, like, placements, stored.shape)
    return empty


def _names(path: Sequence[Any]) -> list[Any]:
    """Return the keys, indices or attribute names of a path of torch's pytree."""
    return [next(getattr(step, field) for field in ("key", "idx", "name") if hasattr(step, field)) for step in path]


@contextmanager
def _one_process() -> Iterator[None]:
    """Hide the warning that only one process takes part, and turn torch's errors into OSError."""
    try:
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", "torch.distributed is")
            yield
    except CheckpointException as error:
        cause = next(iter(error.failures.values()))[0]
        while not isinstance(cause, OSError) and cause.__context__ is not None:  # torch.save hides a full disk
            cause = cause.__context__
        raise OSError(str(cause)) from error
