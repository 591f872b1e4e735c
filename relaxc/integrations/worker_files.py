"""Files with the state of each worker, beside the checkpoint of a library. They are named `PATH-RANK-of-WORKERS.pt`.

Checkpoints of these libraries have the model and the optimizer of one worker. If the weights differ between workers,
the file of each worker also has its trained weights, its buffers and the states of its optimizers.
"""

from __future__ import annotations

import os
import zipfile
from collections.abc import Sequence
from glob import escape
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist

import relaxc
from relaxc.errors import ExchangeError
from relaxc.log import advise


def changing_tensors(model: relaxc.DistributedDataParallel, with_weights: bool = True) -> dict[str, torch.Tensor]:
    """Return by name the tensors that training may change: persistent buffers, and the trained weights."""
    wanted = {*map(id, model.module.buffers()), *map(id, model.trained_parameters() if with_weights else ())}
    saved = model.module.state_dict(keep_vars=True)
    return {name: tensor.detach() for name, tensor in saved.items() if id(tensor) in wanted}


def save_worker(path: Path, model: relaxc.DistributedDataParallel, optimizers: Sequence[Any]) -> None:
    """Write the file of this worker. Only a plan with asynchronous exchanges needs the other workers for this."""
    saved: dict[str, Any] = {"plan": model.relaxed.state_dict()}
    if not model.plan.manifest.keeps_replicas_equal:
        saved |= {
            "model": changing_tensors(model),
            "optimizers": {n: o.state_dict() for n, o in enumerate(optimizers)},
        }
    path.parent.mkdir(parents=True, exist_ok=True)  # rank 0 may create it later, or on another machine
    partial = _file(path).with_suffix(".partial")
    with partial.open("wb") as opened:
        torch.save(saved, opened)
        opened.flush()
        os.fsync(opened.fileno())
    partial.replace(_file(path))
    for file in _files(path):
        if not file.name.endswith(f"-of-{dist.get_world_size()}.pt"):
            file.unlink(missing_ok=True)  # it belongs to an older checkpoint with this name


def load_worker(path: Path, model: relaxc.DistributedDataParallel, optimizers: Sequence[Any]) -> None:
    """Load this worker's file, or the files of all workers if their number has changed. Collective.

    If a worker finds no file, the plan starts anew on all workers, after a warning.

    Raises:
        ExchangeError: (RX0684) The weights differ between workers, and only some workers find their file. (RX0702)
            A file is damaged. (RX0703) The files of another number of workers are of different steps.
    """
    relaxed = model.relaxed
    own, others = _file(path), [f for f in _files(path) if not f.name.endswith(f"-of-{dist.get_world_size()}.pt")]
    if missing := _ranks_without_file(own.exists() or bool(others), model):
        _report_missing(path, missing, model)
    elif own.exists():
        saved = _read(own)
        model.module.load_state_dict(saved.get("model", {}), strict=False)
        for number, state in saved.get("optimizers", {}).items():
            optimizers[number].load_state_dict(state)
        relaxed.load_state_dict(saved["plan"])
    else:
        states = [_read(file, mmap=True)["plan"] for file in others]
        _refuse_different_steps(path, states, model)
        relaxed.load_state_dict({key: value for state in states for key, value in state.items()})


def remove_worker(path: Path) -> None:
    """Delete the file of this worker."""
    _file(path).unlink(missing_ok=True)


def _read(file: Path, mmap: bool = False) -> Any:
    """Load a file after its checksums are verified. It is a ZIP archive, whose checksums torch.load ignores."""
    try:
        with zipfile.ZipFile(file) as archive:
            damaged = archive.testzip()
        if damaged is None:
            return torch.load(file, map_location="cpu", mmap=mmap)
    except (OSError, EOFError, ValueError, RuntimeError, zipfile.BadZipFile) as error:
        damaged = str(error)
    raise ExchangeError(
        "RX0702", f"the file {file} of the checkpoint is damaged ({damaged})", "resume from an earlier checkpoint"
    )


def _refuse_different_steps(path: Path, states: Sequence[Any], model: relaxc.DistributedDataParallel) -> None:
    """The workers of an asynchronous plan are in different steps. A worker's own file is compared after the load."""
    steps = {max((v for key, v in s.items() if "/t/rank" in key), default=s["iterations"]) for s in states}
    if len(steps) > 1 and not model.plan.manifest.has_asynchronous_exchanges:
        raise ExchangeError("RX0703", f"the files {path}-*.pt are of different steps", "resume from another checkpoint")


def _ranks_without_file(has_file: bool, model: relaxc.DistributedDataParallel) -> list[int]:
    missing = torch.zeros(model.process_group.size(), dtype=torch.int32, device=model.device)
    missing[model.process_group.rank()] = not has_file
    dist.all_reduce(missing, group=model.process_group)
    return missing.nonzero().flatten().tolist()


def _report_missing(path: Path, ranks: Sequence[int], model: relaxc.DistributedDataParallel) -> None:
    """Warn that the plan starts anew, or raise RX0684 if this would drop the saved weights of some workers."""
    names = f"{path}-RANK-of-{dist.get_world_size()}.pt"
    if len(ranks) < model.process_group.size() and not model.plan.manifest.keeps_replicas_equal:
        raise ExchangeError(
            "RX0684", f"the checkpoint has a file {names} for some workers, but not for rank {ranks[0]}",
            "save on all workers, and copy the files to their machines; or delete all of these files, so that the plan "
            "starts anew from the weights of the checkpoint",
        )  # fmt: skip
    if model.process_group.rank() == 0:
        message = f"rank {ranks[0]} finds no file {names}, so the plan starts anew from the weights of the checkpoint"
        advise(message)


def _file(path: Path) -> Path:
    return Path(f"{path}-{dist.get_rank()}-of-{dist.get_world_size()}.pt")


def _files(path: Path) -> list[Path]:
    return sorted(path.parent.glob(f"{escape(path.name)}-*-of-*.pt"))
