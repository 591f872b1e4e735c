"""The parts of a handover that only sharded replicas need. Each shard has a handover and a donor of its own.

The donors differ if a round has completed for shard 0 in one replica only, and for shard 1 in another.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch

from relaxc.runtime.attach_results import Connection
from relaxc.runtime.comm.objects import decode, encode
from relaxc.runtime.execution.snapshot import flatten, restore, take_snapshot
from relaxc.runtime.membership.progress import Progress
from relaxc.runtime.membership.replica import Replica
from relaxc.runtime.model.sharded_parameter import is_sharded, local_part
from relaxc.runtime.model.training_objects import TrainingObjects

PART = "part of a DTensor"


def unwrap(value: Any) -> Any:
    """Replace a DTensor by a dictionary with this rank's part. The DTensor itself refers to this replica's groups."""
    if not is_sharded(value):
        return value
    dimensions = [getattr(placement, "dim", None) for placement in value.placements]
    return {PART: local_part(value), "dimensions": dimensions, "shape": tuple(value.shape), "stride": value.stride()}


def is_unwrapped(value: Any) -> bool:
    return isinstance(value, Mapping) and PART in value


def wrap(parameter: Any, value: Any) -> Any:
    """Undo `unwrap` for a state of `parameter`, with the mesh of this replica."""
    if not is_unwrapped(value):
        return value
    from torch.distributed.tensor import DTensor, Replicate, Shard

    placements = [Replicate() if dimension is None else Shard(dimension) for dimension in value["dimensions"]]
    if value["dimensions"] == unwrap(parameter)["dimensions"]:
        placements = parameter.placements  # They also say how FSDP and tensor parallelism interleave their shards.
    return DTensor.from_local(
        value[PART].to(parameter.device), parameter.device_mesh, placements, shape=torch.Size(value["shape"]),
        stride=tuple(value["stride"]),
    )  # fmt: skip


def align_shards(replica: Replica, training: TrainingObjects, progress: Progress, connection: Connection) -> None:
    """Give all shards the counters and settings of one shard, after their handovers and before the programs start.

    If a round has completed on some shards only, all shards repeat it, as the buckets of one worker do. Among shards
    that agree on the rounds, the shard that has caught up furthest with its donor is chosen, in all replicas.
    """
    if not replica.is_sharded:
        return
    groups = connection.programs.lockstep_groups
    own = {
        "order": [*(group.t - progress.iterations for group in groups), -progress.iterations],
        "progress": [progress.iterations, progress.asked],
        "control": [flatten(take_snapshot(group)) for group in groups],
        "backwards": connection.reducer.iterations,
        "settings": encode(training.copy_settings()).numpy().tobytes(),
    }
    chosen = min(replica.gather(own), key=lambda counters: counters["order"])
    progress.iterations, progress.asked = chosen["progress"]
    if chosen["backwards"] != own["backwards"]:  # else keep the delayed results that a checkpoint has brought
        connection.reducer.restore(chosen["backwards"], [])
    for group, scalars in zip(groups, chosen["control"], strict=True):
        restore(group, scalars)
    training.set_settings(decode(torch.frombuffer(bytearray(chosen["settings"]), dtype=torch.uint8)))
