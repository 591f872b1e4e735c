"""Wraps the private parts of Trainer, which no other file may use, and rejects a transformers that lacks one."""

import inspect
import os
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
import transformers

from relaxc.attach.scaler_hooks import MethodWrapper
from relaxc.errors import ModelError

TESTED_VERSIONS = ("5.24.0", "5.27.1")
METHODS = (
    "_run_epoch", "_clip_grad_norm", "_get_grad_norm", "_get_num_items_in_batch", "_maybe_log_save_evaluate",
    "_load_rng_state", "_save_rng_state", "_save_checkpoint", "_load_optimizer_and_scheduler", "get_batch_samples",
)  # fmt: skip
RUN_EPOCH_ARGUMENTS = ("epoch", "epochs_trained", "steps_trained_in_current_epoch", "resume_from_checkpoint")
"""The arguments of `Trainer._run_epoch` that select the first batch."""
LOSS_COUNTERS = ("_globalstep_last_logged", "_initial_global_step", "_total_loss_scalar")
"""The attributes besides `_tr_loss` from which Trainer computes its mean losses. They exist once training begins."""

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


def on_resume(trainer: Any, hook: Callable[[str], None]) -> None:
    """Call `hook` with the folder of each checkpoint that the trainer loads."""

    def load(original: Callable[[str], None], checkpoint: str) -> None:
        original(checkpoint)
        hook(checkpoint)

    MethodWrapper(trainer, "_load_optimizer_and_scheduler", load)


def wrap_epochs(trainer: Any, hook: Callable[[RunEpoch, int, int], None]) -> MethodWrapper:
    """Call `hook` in place of each epoch. It gets a `RunEpoch`, the epoch, and the batches that Trainer would skip."""
    require(trainer, "_tr_loss", "_initial_num_input_tokens_seen", *LOSS_COUNTERS)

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


def wrap_saves(trainer: Any, save: Callable[..., None], save_rng_state: Callable[..., None]) -> list[MethodWrapper]:
    return [MethodWrapper(trainer, "_save_checkpoint", save), MethodWrapper(trainer, "_save_rng_state", save_rng_state)]


def save_checkpoint(trainer: Any) -> None:
    trainer._save_checkpoint(trainer.model, trial=None)
    trainer.callback_handler.on_save(trainer.args, trainer.state, trainer.control)


def wrap_logged_norm(trainer: Any, replace: Callable[[Any], Any]) -> MethodWrapper:
    """Make Trainer log `replace(norm)` in place of the gradient norm that it has computed."""

    def log(original: Callable[..., None], loss: Any, norm: Any, *arguments: Any, **keywords: Any) -> None:
        original(loss, replace(norm), *arguments, **keywords)

    return MethodWrapper(trainer, "_maybe_log_save_evaluate", log)


def read_counters(trainer: Any) -> dict[str, Any]:
    """Return the sums from which Trainer and TRL compute their logged values."""
    return {name: getattr(trainer, name) for name in LOSS_COUNTERS} | {
        "loss": trainer._tr_loss.item(),
        "inputs": [trainer.state.num_input_tokens_seen, trainer.state.total_flos, trainer.current_flos],
        "tokens of TRL": getattr(trainer, "_total_train_tokens", None),
    }


def set_input_counters(trainer: Any, counters: Mapping[str, Any]) -> None:
    """Set the counts of tokens and FLOPs to those in `counters`, a result of `read_counters`."""
    state, before = trainer.state, trainer.state.num_input_tokens_seen
    state.num_input_tokens_seen, state.total_flos, trainer.current_flos = counters["inputs"]
    trainer._initial_num_input_tokens_seen += state.num_input_tokens_seen - before  # keeps the tokens per second
    if counters["tokens of TRL"] is not None:
        trainer._total_train_tokens = counters["tokens of TRL"]


def set_loss_counters(trainer: Any, counters: Mapping[str, Any], added_loss: float = 0.0) -> None:
    """Set the sums of the losses to those in `counters`, and add `added_loss` to the sum that is logged next."""
    vars(trainer).update({name: counters[name] for name in LOSS_COUNTERS})
    trainer._tr_loss.fill_(counters["loss"] + added_loss)


def count_tokens_of_trl(trainer: Any, counters: Mapping[str, Any], batches: Sequence[Any]) -> None:
    """Count the tokens of the whole step in TRL's `num_tokens`. TRL itself counts only this host's share."""
    if counters["tokens of TRL"] is not None and "input_ids" in batches[0]:
        own = sum(batch.get("attention_mask", torch.ones_like(batch["input_ids"])).sum() for batch in batches)
        trainer._total_train_tokens = counters["tokens of TRL"] + trainer.accelerator.gather(own).sum().item()
        trainer._metrics["train"]["num_tokens"] = [trainer._total_train_tokens]


def loss_weight(trainer: Any, batches: Sequence[Any]) -> float:
    """Return the number of labels in `batches` if Trainer averages the loss over labels, or else `len(batches)`."""
    labels = trainer._get_num_items_in_batch(batches, trainer.args.device)
    return len(batches) if labels is None or trainer.loss_is_scaled_for_ga is False else max(float(labels), 1.0)


def clip_gradients(trainer: Any) -> Any:
    """Clip the gradients as Trainer does, and return their norm."""
    norm = trainer._clip_grad_norm(trainer.model) if trainer.args.max_grad_norm > 0 else None
    return trainer._get_grad_norm(trainer.model, grad_norm=norm)


def loss_divisor(trainer: Any) -> int:
    """Return the number by which Trainer divides the loss of the current micro-batch."""
    require(trainer, "current_gradient_accumulation_steps")
    return int(trainer.current_gradient_accumulation_steps)


def set_loss_divisor(trainer: Any, count: int) -> None:
    trainer.current_gradient_accumulation_steps = count
