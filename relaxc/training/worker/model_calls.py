"""Handles the script's calls of the model: a forward, `state_dict()` and `load_state_dict()`.

Only a training pass begins an iteration, so one worker may evaluate alone. The functions that take `*_` are hooks of a
module, to which torch passes further arguments.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from typing import Any

import torch
from torch import nn
from torch._compile import _disable_dynamo

from relaxc.training.detection import own_socket
from relaxc.training.worker.guard import guarded
from relaxc.training.worker.phase import Phase, Sync
from relaxc.training.worker.resume import restart_if_loaded
from relaxc.training.worker.worker import Worker

outside_of_graph = _disable_dynamo(guarded)
"""Like `guarded`, for an event that torch.compile must not trace."""

# --- forward


def before_model(worker: Worker, model: nn.Module, *_: Any) -> None:
    """Before a forward of the whole model."""
    if worker.recovery is None:
        _prepare_model(worker, model)
    else:
        _with_recovery(worker, True, _prepare_model, model)


def before_submodule(worker: Worker, *_: Any) -> None:
    """Before the forward of a submodule, which a loop may call directly, as Lightning's training_step does."""
    if torch.compiler.is_compiling():  # each hook would break a compiled graph
        return
    if worker.recovery is None:
        _prepare_submodule(worker)
    else:
        _with_recovery(worker, False, _prepare_submodule)


@_disable_dynamo  # torch.compiler.disable would import the compiler now
def _with_recovery(worker: Worker, whole: bool, prepare: Callable[..., None], *arguments: Any) -> None:
    assert worker.recovery is not None
    if whole:
        worker.recovery.agree(worker)
    worker.between_steps()
    worker.runner.attempt(prepare, worker, *arguments)


def _prepare_model(worker: Worker, model: nn.Module) -> None:
    runner = worker.runner
    flag = getattr(model, "require_backward_grad_sync", None)  # scripts such as nanoGPT set it, as for DDP
    if flag is not None and torch.is_grad_enabled():
        worker.sync.set(Sync.ALL if flag else Sync.NONE)
    if not torch.compiler.is_compiling():
        own_socket().record_event(worker.progress.iterations)
        guarded(lambda _: runner.checks.before_forward(model), worker)
    if runner.programs or runner.join:
        outside_of_graph(_start_forward, worker, True)
    elif not torch.compiler.is_compiling() and is_training_pass(worker):
        guarded(begin_pass, worker)


def _prepare_submodule(worker: Worker) -> None:
    runner = worker.runner
    is_ready = worker.phase is Phase.TRAINING and runner.programs.reads_are_safe
    if runner.join or (runner.programs and not is_ready):
        outside_of_graph(_start_forward, worker, False)


def begin_pass(worker: Worker) -> None:
    """Begin a training pass. The plan restarts first if the script has loaded the model or an optimizer."""
    restart_if_loaded(worker)
    worker.before_pass()


def _start_forward(worker: Worker, whole: bool) -> None:
    """Start the programs' iteration if this forward trains. `whole` is True for a forward of the whole model."""
    runner = worker.runner
    is_training = is_training_pass(worker)
    worker.finish_skipped_step()
    if is_training:
        begin_pass(worker)
    elif whole and not worker.training.model.training:
        runner.programs.allow_changes()  # an evaluation between two passes of a step may swap weights in and out
    if runner.join and torch.is_grad_enabled() and runner.connection.reducer.enabled:
        runner.join.pre_forward()
    # The programs may have changed the weights. In the middle of a forward, FSDP still needs its gathered weights.
    if whole and not runner.programs.reads_are_safe:
        worker.training.drop_gathered_weights()
    if is_training and worker.phase is not Phase.CONSENSUS:
        runner.programs.pre_forward(whole)


def is_training_pass(worker: Worker) -> bool:
    """Whether a forward that begins now trains. If the model trains in train() mode, a pass in eval() mode doesn't."""
    return torch.is_grad_enabled() and (worker.training.model.training or not worker.trains_in_train_mode)


# --- weights that are read or replaced without a forward


def before_state_dict(worker: Worker, *_: Any) -> None:
    worker.finish_skipped_step()
    worker.runner.attempt(worker.runner.programs.complete)


def before_load(
    worker: Worker, trained: Collection[str], _module: nn.Module, state: Mapping[str, Any], prefix: str, *_: Any
) -> None:
    """Before `load_state_dict` loads a module, whose own trained parameters have the names `trained`."""
    if worker.phase is Phase.CONSENSUS or not any(prefix + name in state for name in trained):
        return
    worker.skip_open_step()
    worker.has_loaded_weights = True
    worker.runner.programs.allow_changes()
