"""Files with the state of each worker, beside the checkpoint of a library. They are named `PATH-RANK-of-WORKERS.pt`.

Checkpoints of these libraries have the model and the optimizer of one worker. If the weights differ between workers,
the file of each worker also has its own model and optimizers.
"""

from __future__ import annotations

from glob import escape
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist

import relaxc


def save_worker(path: Path, plan: relaxc.Plan, relaxed: relaxc.AttachedPlan, *own: Any) -> None:
    """Write the file of this worker. `own` are the model and the optimizers. All workers must call it."""
    for file in _files(path):
        if not file.name.endswith(f"-of-{dist.get_world_size()}.pt"):
            file.unlink(missing_ok=True)  # of an older checkpoint with this name
    weights_differ = any(body.replication != "replicated" for body in plan.manifest.bodies)
    path.parent.mkdir(parents=True, exist_ok=True)  # rank 0 may not have made it yet, or on another machine
    torch.save([part.state_dict() for part in (relaxed, *(own if weights_differ else ()))], _file(path))


def load_worker(path: Path, relaxed: relaxc.AttachedPlan, *own: Any) -> None:
    """Load this worker's file. If the number of workers has changed, load the plan's state from all files.

    Without files, as in a checkpoint of DistributedDataParallel, the plan starts anew.
    """
    if _file(path).exists():
        state, *own_states = torch.load(_file(path), map_location="cpu")
        for part, part_state in zip(own, own_states, strict=False):
            part.load_state_dict(part_state)
        relaxed.load_state_dict(state)
    elif files := _files(path):
        states = [torch.load(file, map_location="cpu")[0] for file in files]
        relaxed.load_state_dict({key: value for state in states for key, value in state.items()})


def remove_worker(path: Path) -> None:
    """Delete the file of this worker."""
    _file(path).unlink(missing_ok=True)


def _file(path: Path) -> Path:
    return Path(f"{path}-{dist.get_rank()}-of-{dist.get_world_size()}.pt")


def _files(path: Path) -> list[Path]:
    return sorted(path.parent.glob(f"{escape(path.name)}-*-of-*.pt"))
