"""Adds the run's identity to each checkpoint of a Trainer, and finds the last complete checkpoint."""

import json
import os
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import torch

from relaxc.attach.scaler_hooks import MethodWrapper
from relaxc.base.log import logger
from relaxc.elastic.member import refuse_foreign_checkpoint
from relaxc.elastic.membership import Membership
from relaxc.integrations.trainer import internals
from relaxc.model.training_objects import parameters_of
from relaxc.worker.state.in_optimizer import KEY, state_dict_hook_of

STATE_FILE = "trainer_state.json"
"""The file that Trainer writes last, so it marks a checkpoint as complete."""
IDENTITY_FILE = "relaxc_run.txt"
"""The file with the run's identity."""
PLAN_STATE_FILE = "relaxc_shard_{0.shard}_of_{0.shards}.pt"
"""The file with the plan's state of one shard. With FSDP2, Trainer saves the optimizer without relaxc's entry."""


def last_checkpoint(folder: str | os.PathLike[str]) -> str | None:
    """Find the last complete checkpoint of a Trainer.

    Unlike `get_last_checkpoint` of transformers, this function skips a checkpoint whose save was interrupted.

    Args:
        folder: The trainer's `output_dir`, which need not exist.

    Returns:
        The path of the checkpoint, or None if there is none.

    Example:
        >>> trainer.train(resume_from_checkpoint=relaxc.last_checkpoint(trainer.args.output_dir)).global_step
        {...}
        2
    """
    complete = {}
    for path in Path(folder).glob(f"checkpoint-*/{STATE_FILE}"):
        with suppress(ValueError):  # The file is truncated, or the folder was renamed.
            json.loads(path.read_text())
            complete[int(path.parent.name.removeprefix("checkpoint-"))] = str(path.parent)
    return complete[max(complete)] if complete else None


class Checkpoints:
    """Wraps each save of a Trainer. All processes of a host call its methods together."""

    def __init__(self, trainer: Any, member: Membership) -> None:
        self._trainer, self._membership = trainer, member
        self._saved_step = trainer.state.global_step
        self.wrappers = internals.wrap_saves(trainer, self._save, self._save_rng_state)

    def load(self, checkpoint: str) -> None:
        """Read relaxc's part of a checkpoint that Trainer has loaded."""
        member, state, identity = self._membership, self._trainer.state, Path(checkpoint, IDENTITY_FILE)
        member.saved_identity = identity.read_text() if identity.exists() else ""
        if (entry := Path(checkpoint, PLAN_STATE_FILE.format(member.replica))).exists():
            optimizer = self._trainer.optimizer.optimizer
            state_dict_hook_of(optimizer).note_load(optimizer, torch.load(entry, "cpu", weights_only=True))
        if state.global_step >= state.max_steps:  # This host makes no step, so it never joins.
            refuse_foreign_checkpoint(member, state.global_step)

    def save_if_unsaved(self) -> None:
        """Save the current step, unless it is saved already."""
        if (step := self._trainer.state.global_step) != self._saved_step:
            internals.save_checkpoint(self._trainer)
            if self._trainer.args.should_save:
                logger.info("step %d is saved, since this host has to stop or wait", step)

    def _save(self, original: Callable[..., None], *arguments: Any, **keywords: Any) -> None:
        args, step, member = self._trainer.args, self._trainer.state.global_step, self._membership
        folder = Path(args.output_dir, f"checkpoint-{step}")
        if not (optimizer := self._trainer.optimizer).state:  # FSDP2's save would step an optimizer without state.
            optimizer.state.update({parameter: {} for parameter in parameters_of(optimizer)})
        with member.end.saving(), ExitStack() as undo:
            undo.callback(MethodWrapper(self._trainer.state, "save_to_json", _write_durably).remove)
            if args.should_save:
                folder.mkdir(parents=True, exist_ok=True)
                (folder / STATE_FILE).unlink(missing_ok=True)
                (folder / IDENTITY_FILE).write_text(member.saved_identity or member.current.view.origin.identity)
            original(*arguments, **keywords)
            # This is a barrier. If one shard exited now, torchrun would kill a shard that is still writing.
            member.replica.any(False)
        self._saved_step = step

    def _save_rng_state(self, original: Callable[[str], None], folder: str) -> None:
        """Write the last files before `STATE_FILE`, and wait until the files of all shards are on the disk."""
        original(folder)
        if (replica := self._membership.replica).is_sharded:
            entry = self._trainer.optimizer.state_dict().get(KEY, {})
            torch.save({KEY: entry}, Path(folder, PLAN_STATE_FILE.format(replica)))
        replica.any(False)  # a barrier
        for path in filter(Path.is_file, Path(folder).rglob("*")):
            _flush(path)


def _write_durably(write: Callable[[str], None], path: str) -> None:
    """Write `STATE_FILE` to the disk, before `save_total_limit` deletes older checkpoints or the host loses power."""
    write(path)
    _flush(Path(path))


def _flush(path: Path) -> None:
    with path.open("rb") as file:
        os.fsync(file.fileno())
