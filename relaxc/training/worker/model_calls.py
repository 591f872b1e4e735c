"""Handles the script's calls of the model: a forward, `state_dict()` and `load_state_dict()`.

Only a training pass begins an iteration. An evaluation sees the spec's result, and changes nothing. The functions that
take `*_` are hooks of a module, to which torch passes further arguments.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import torch
from torch import nn
from torch._compile import _disable_dynamo

from relaxc.kinds import Stage
from relaxc.training.detection import own_socket
from relaxc.training.worker.guard import guarded
from relaxc.training.worker.phase import AWAITING_STEP, PAUSED, Phase, Sync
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
    if torch.compiler.is_compiling() or worker.phase is Phase.FORWARD:  # each hook would break a compiled graph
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
    elif not torch.compiler.is_compiling() and torch.is_grad_enabled():
        guarded(begin_pass, worker)


def _prepare_submodule(worker: Worker) -> None:
    runner = worker.runner
    is_ready = worker.phase is Phase.TRAINING and runner.programs.reads_are_safe
    if runner.join or (runner.programs and not is_ready):
        outside_of_graph(_start_forward, worker, False)


def begin_pass(worker: Worker, whole: bool = True) -> None:
    """Begin a training pass, from the state of a loaded optimizer if there is one."""
    restart_if_loaded(worker)
    worker.before_pass(whole)


def _start_forward(worker: Worker, whole: bool) -> None:
    """Put the weights for this forward into the model. A training pass also starts the programs' iteration."""
    runner = worker.runner
    training = is_training_pass(worker)
    worker.finish_skipped_step()
    if training:
        begin_pass(worker, whole)
    elif whole and not worker.training.model.training:
        runner.programs.allow_changes()  # an evaluation between two passes of a step may swap weights in and out
    if runner.join and torch.is_grad_enabled() and runner.connection.reducer.enabled:
        runner.join.pre_forward()
    # The weights may change here. In the middle of a forward, FSDP still needs its gathered weights.
    if whole and not runner.programs.reads_are_safe:
        worker.training.drop_gathered_weights()
    if worker.phase in PAUSED:
        return
    with torch.no_grad():
        runner.programs.pre_forward(training, whole)
    if whole and worker.phase in AWAITING_STEP and runner.programs.result_buckets:  # `after_model` follows
        if training and not runner.join:
            worker.phase = Phase.FORWARD
        elif _interrupts_training(worker):
            worker.phase = Phase.EVALUATING
            runner.programs.show_result()
    runner.writes.sample.renew()


def _interrupts_training(worker: Worker) -> bool:
    """Whether this forward is an evaluation after a pass that no step has followed, such as a saliency map.

    The model holds the result only during this forward, since the script may later restore the own weights.
    """
    runner = worker.runner
    if torch.is_grad_enabled():
        return False
    if worker.training.model.training and all(source.parameter.grad is None for source in runner.connection.sources):
        return False  # a part of the step, such as the targets of a loss
    is_sending = any(each.has_work(Stage.START) for each in runner.programs.per_optimizer)
    return worker.progress.iterations > 0 and not is_sending and runner.writes.sample.is_untouched


def after_model(worker: Worker, *_: Any) -> None:
    """After a forward of the whole model, also if it raised an exception."""
    if worker.phase is Phase.FORWARD:
        worker.phase = Phase.TRAINING
    elif worker.phase is Phase.EVALUATING:
        worker.phase = Phase.TRAINING
        worker.runner.programs.hide_result()
        worker.training.drop_gathered_weights()
    if worker.phase not in PAUSED:
        worker.runner.writes.sample.renew()


def is_training_pass(worker: Worker) -> bool:
    """Whether a forward that begins now trains. An evaluation may lack no_grad(), and must still see the result."""
    is_evaluation = not may_train_in_this_mode(worker) and worker.runner.programs.result_buckets
    return torch.is_grad_enabled() and not is_evaluation


def may_train_in_this_mode(worker: Worker) -> bool:
    """Whether the model is in train() mode, or the script has run its last backward pass in eval() mode."""
    return worker.training.model.training or not worker.trains_in_train_mode


def start_without_forward(worker: Worker) -> None:
    """Start the next iteration now, since a paced loop may skip its forward."""
    worker.training.drop_gathered_weights()
    worker.trains_in_train_mode = False  # the loop's body may not have called train() yet
    with torch.enable_grad():
        before_submodule(worker)


# --- weights that are read or replaced without a forward


def before_state_dict(worker: Worker, *_: Any) -> None:
    worker.finish_skipped_step()
    worker.complete()
    if worker.phase not in PAUSED:
        worker.metrics.warn_of_old_result(worker.runner, worker.progress.iterations)


def before_load(worker: Worker, module: nn.Module, state: Mapping[str, Any], prefix: str, *_: Any) -> None:
    """Before other weights are loaded into a module."""
    runner = worker.runner
    if worker.phase in PAUSED or runner.is_void:
        return
    worker.finish_skipped_step()
    if not runner.writes.calls:
        worker.complete()
    runner.writes.before_load(module, state, prefix)
    runner.programs.allow_changes()
