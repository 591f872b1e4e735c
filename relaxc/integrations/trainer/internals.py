"""Wraps the private parts of Trainer that relaxc uses, and rejects a version of transformers that lacks one of them."""

from __future__ import annotations

import inspect
import os
from collections.abc import Callable
from typing import Any

import transformers

from relaxc.attach.scaler_hooks import MethodWrapper
from relaxc.errors import ModelError

TESTED_VERSIONS = ("5.24.0",)
METHODS = ("_run_epoch", "_clip_grad_norm", "_load_rng_state", "_save_checkpoint", "get_batch_samples")
RUN_EPOCH_ARGUMENTS = ("epoch", "epochs_trained", "steps_trained_in_current_epoch", "resume_from_checkpoint")
"""The arguments of `Trainer._run_epoch` that select the first batch."""
LOGGING_START_STEPS = ("_globalstep_last_logged", "_initial_global_step")
"""The attributes that hold the steps since which Trainer averages its losses. They exist once training begins."""

RunEpoch = Callable[[int, int], None]
"""A function `run_epoch(epoch, skipped)` that skips the first `skipped` batches of `epoch` and trains on the rest."""


def require_methods(trainer: Any) -> None:
    """Raise ModelError (RX0498) if the trainer lacks a private method, or one of its arguments."""
    require(trainer, *METHODS)
    arguments = inspect.signature(transformers.Trainer._run_epoch).parameters
    if missing := [name for name in RUN_EPOCH_ARGUMENTS if name not in arguments]:
        raise _version_error(f"_run_epoch({missing[0]}=...)")


def require(trainer: Any, *names: str) -> None:
    if missing := [name for name in names if not hasattr(trainer, name)]:
        raise _version_error(missing[0])


def _version_error(name: str) -> ModelError:
    return ModelError(
        "RX0498",
        f"ElasticCallback doesn't support transformers {transformers.__version__}, whose Trainer has no `{name}`",
        f"install a tested version ({', '.join(TESTED_VERSIONS)}): `pip install transformers=={TESTED_VERSIONS[-1]}`",
    )


def has_own_loop(trainer: Any) -> bool:
    """Whether the trainer's class replaces the loop over the batches."""
    return type(trainer)._run_epoch is not transformers.Trainer._run_epoch


def wrap_epochs(trainer: Any, hook: Callable[[RunEpoch, int, int], None]) -> MethodWrapper:
    """Call `hook` in place of each epoch. It gets a `RunEpoch`, the epoch, and the batches that Trainer would skip."""
    require(trainer, *LOGGING_START_STEPS)

    def replaced(original: Callable[..., None], **arguments: Any) -> None:
        checkpoint = arguments["resume_from_checkpoint"]
        is_resumed = checkpoint is not None and arguments["epoch"] == arguments["epochs_trained"]
        if is_resumed:
            trainer._load_rng_state(checkpoint)

        def run_epoch(epoch: int, skipped: int) -> None:
            # Trainer skips batches only when it resumes, so os.devnull stands in for a checkpoint. This works because
            # the epoch reads only the RNG state from the checkpoint, and tolerates a missing file.
            folder = os.devnull if skipped else None
            original(**arguments | dict(zip(RUN_EPOCH_ARGUMENTS, (epoch, epoch, skipped, folder), strict=True)))

        hook(run_epoch, arguments["epoch"], arguments["steps_trained_in_current_epoch"] if is_resumed else 0)

    return MethodWrapper(trainer, "_run_epoch", replaced)


def jump_to(trainer: Any, step: int) -> None:
    """Set the trainer's step. The logged losses remain means over the steps that this host has made."""
    for name in LOGGING_START_STEPS:
        setattr(trainer, name, getattr(trainer, name) + step - trainer.state.global_step)
    trainer.state.global_step = step


def end_training(trainer: Any) -> None:
    """Stop the training after a jump to its last step, and save the checkpoint that this step would have saved."""
    trainer.control.should_training_stop = True
    if trainer.args.save_strategy != "no":
        trainer._save_checkpoint(trainer.model, trial=None)


def clip_gradients(trainer: Any) -> None:
    if trainer.args.max_grad_norm > 0:
        trainer._clip_grad_norm(trainer.model)


def loss_divisor(trainer: Any) -> int:
    """Return the number by which Trainer divides the loss of the current micro-batch."""
    require(trainer, "current_gradient_accumulation_steps")
    return int(trainer.current_gradient_accumulation_steps)


def set_loss_divisor(trainer: Any, count: int) -> None:
    trainer.current_gradient_accumulation_steps = count
