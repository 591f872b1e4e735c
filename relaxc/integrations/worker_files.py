"""The state of each worker, beside the checkpoint of a library: a folder of parts, as `relaxed.save()` writes them.

Checkpoints of these libraries have the model and the optimizer of one worker. If the weights differ between workers,
the part of each worker also has its trained weights, its buffers and the states of its optimizers.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist

import relaxc
from relaxc.errors import ExchangeError
from relaxc.log import advise
from relaxc.runtime.state import checkpoint_folder as files
from relaxc.runtime.state.distributed_checkpoint import read_parts, write_part


def changing_tensors(model: relaxc.DistributedDataParallel, with_weights: bool = True) -> dict[str, torch.Tensor]:
    """Return by name the tensors that training may change: persistent buffers, and the trained weights."""
    wanted = {*map(id, model.module.buffers()), *map(id, model.trained_parameters() if with_weights else ())}
    saved = model.module.state_dict(keep_vars=True)
    return {name: tensor.detach() for name, tensor in saved.items() if id(tensor) in wanted}


def save_worker(path: Path, model: relaxc.DistributedDataParallel, optimizers: Sequence[Any]) -> None:
    """Write the part of this worker. Only a plan with asynchronous exchanges needs the other workers for this."""
    saved: dict[str, Any] = {"plan": model.relaxed.state_dict()}
    if not model.plan.manifest.keeps_replicas_equal:
        saved |= {
            "model": changing_tensors(model),
            "optimizers": {n: o.state_dict() for n, o in enumerate(optimizers)},
        }
    folder, own = files.address_of(path), _place(model)
    write_part(saved, f"{folder}/{own}")
    for place in files.stored_checkpoint(folder).parts:
        if place.run != own.run:
            files.remove(f"{folder}/{place}")  # it belongs to an older checkpoint with this name


def load_worker(path: Path, model: relaxc.DistributedDataParallel, optimizers: Sequence[Any]) -> None:
    """Load this worker's part, or the parts of all workers if their number has changed. Collective.

    If a worker finds no part, the plan starts anew on all workers, after a warning.

    Raises:
        ExchangeError: (RX0702) A file is damaged. (RX0703) The parts of another number of workers are of different
            steps.
    """
    relaxed, stored = model.relaxed, files.stored_checkpoint(files.address_of(path))
    rung = torch.tensor([files.saved_rung(stored)], device=model.device)
    dist.all_reduce(rung, dist.ReduceOp.MAX, model.process_group)
    relaxed._attachment.take_saved_rung(int(rung))  # noqa: SLF001 - the names of the files depend on the plan
    own = _place(model)
    others = [place for place in stored.parts if place.run != own.run]
    if missing := _ranks_without_file(own in stored.parts or bool(others), model):
        if model.process_group.rank() == 0:
            advise(f"rank {missing[0]} has no files in {path}, so the plan starts anew from the saved weights")
    elif own in stored.parts:
        saved = _read(f"{stored.path}/{own}")
        model.module.load_state_dict(saved.get("model", {}), strict=False)
        for number, state in saved.get("optimizers", {}).items():
            optimizers[number].load_state_dict(state)
        relaxed.load_state_dict(saved["plan"])
    else:
        states = [_read(f"{stored.path}/{place}", ["plan"])["plan"] for place in others]
        _refuse_different_steps(path, states, model)
        relaxed.load_state_dict({key: value for state in states for key, value in state.items()})


def remove_worker(path: Path) -> None:
    """Delete the part of this worker, and the folder if no other part is left."""
    stored = files.stored_checkpoint(files.address_of(path))
    for place in stored.parts:
        if (place.rank, place.workers) == (dist.get_rank(), dist.get_world_size()):
            files.remove(f"{stored.path}/{place}")
    with suppress(OSError):
        path.rmdir()


def _read(part: str, sections: Sequence[str] | None = None) -> dict[str, Any]:
    if file := files.damaged_file(part):
        raise ExchangeError("RX0702", f"the file {file} is damaged or missing", "resume from an earlier checkpoint")
    return read_parts([part], sections, lambda *_: None)[0]


def _refuse_different_steps(path: Path, states: Sequence[Any], model: relaxc.DistributedDataParallel) -> None:
    """The workers of an asynchronous plan are in different steps. A worker's own file is compared after the load."""
    steps = {max((v for key, v in s.items() if "/t/rank" in key), default=s["iterations"]) for s in states}
    if len(steps) > 1 and not model.plan.manifest.has_asynchronous_exchanges:
        raise ExchangeError("RX0703", f"the files in {path} are of different steps", "resume from another checkpoint")


def _ranks_without_file(has_file: bool, model: relaxc.DistributedDataParallel) -> list[int]:
    missing = torch.zeros(model.process_group.size(), dtype=torch.int32, device=model.device)
    missing[model.process_group.rank()] = not has_file
    dist.all_reduce(missing, group=model.process_group)
    return missing.nonzero().flatten().tolist()


def _place(model: relaxc.DistributedDataParallel) -> files.Place:
    grouping = model.relaxed._attachment.scheduled.grouping  # noqa: SLF001 - only the names of files need it
    return files.Place(dist.get_rank(), dist.get_world_size(), grouping=grouping)
