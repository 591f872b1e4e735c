"""Patches DeepSpeed's checkpointing: only one replica saves, and all replicas must be able to load the checkpoint.

The replicas are identical, so a checkpoint is the same as in a run whose world size is one replica.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import torch.distributed as dist

from relaxc.errors import ModelError
from relaxc.integrations.deepspeed import internals


def adapt_to_replicas(engine: Any, shards: int) -> None:
    """Let only the first replica save, and check each checkpoint before the engine loads it.

    With `use_node_local_storage`, the first replica of each host saves.
    """
    internals.require(engine, internals.OF_SAVING)
    writes = (engine.local_rank if engine.use_node_local_storage() else dist.get_rank()) < shards
    engine.save_non_zero_checkpoint &= writes
    engine.save_zero_checkpoint = writes and engine.basic_optimizer is not None
    internals.wrap(engine, "load_checkpoint", partial(_check_and_load, engine, shards))
    if engine.use_node_local_storage():
        internals.wrap(engine, "save_checkpoint", partial(_save_with_tag_on_each_host, engine))


def _save_with_tag_on_each_host(engine: Any, save: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    """Save, and give each host the file `latest`, which DeepSpeed writes only on the first host. Collective."""
    result, options = save(*args, **kwargs), _options_of(save, args, kwargs)
    if options["save_latest"] and engine.local_rank == 0 and dist.get_rank() != 0:
        tag = f"global_step{engine.global_steps}" if options["tag"] is None else str(options["tag"])
        engine._write_latest_tag(options["save_dir"], tag)  # noqa: SLF001 - it replaces the file atomically
    dist.barrier()
    return result


def _options_of(method: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]) -> dict[str, Any]:
    call = inspect.signature(method).bind(*args, **kwargs)
    call.apply_defaults()
    return call.arguments


def _check_and_load(engine: Any, shards: int, load: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    """Check a checkpoint, and then load it with DeepSpeed's method `load`. Collective.

    Raises:
        ModelError: (RX0494) Only some ranks see the whole checkpoint, or it has another number of shards.
    """
    options = _options_of(load, args, kwargs)
    is_universal = engine.load_universal_checkpoint()
    folder = _folder(Path(options["load_dir"]), options["tag"], "latest_universal" if is_universal else "latest")
    files = sorted(file.name for file in folder.glob("*zero_pp_rank_*_optim_states.pt")) if folder else []
    found: list[Any] = [None] * dist.get_world_size()
    dist.all_gather_object(found, (folder and folder.name, files))
    if other := next((rank for rank, seen in enumerate(found) if seen != found[0]), None):
        raise ModelError(
            "RX0494",
            f"ranks 0 and {other} don't find the same checkpoint in {options['load_dir']}",
            "merge the folders of all hosts, and copy the result to each host. To avoid this, save to common storage, "
            "or, if a replica fits into one host, set `use_node_local_storage` in DeepSpeed's section `checkpoint`",
        )
    skips_optimizer = options["load_module_only"] or not options["load_optimizer_states"]
    needs_same_shards = not is_universal and (engine.zero_optimization_stage() == 3 or not skips_optimizer)
    if needs_same_shards and len(files) not in (0, shards):
        raise ModelError(
            "RX0494",
            f"the checkpoint {folder} has {len(files)} shards, and a replica of this run has {shards}",
            f"convert it with `python -m deepspeed.checkpoint.ds_to_universal --input_folder {folder} --output_folder "
            f'{folder}_universal`, and set "checkpoint": {{"load_universal": true}} in DeepSpeed\'s configuration',
        )
    return load(*args, **kwargs)


def _folder(parent: Path, tag: object, file_with_tag: str) -> Path | None:
    """Return the folder that DeepSpeed is going to load, or None if it doesn't exist."""
    if tag is None and (parent / file_with_tag).is_file():
        tag = (parent / file_with_tag).read_text().strip()
    return parent / str(tag) if tag is not None and (parent / str(tag)).is_dir() else None
