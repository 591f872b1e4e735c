"""Replaces Lightning's check for SIGTERM, which blocks on the link in each step, if the spec hides its exchanges.

The ranks instead start a *poll* every few steps, and read its result when the next poll is due. So all ranks learn of
a signal in the same step, whichever rank has got it, and Lightning then ends them after this step. Before and
after a validation, and at the end of the training, they wait for a poll.
"""
# ruff: noqa: SLF001

import os
from contextlib import suppress
from datetime import timedelta
from enum import IntEnum
from functools import cache
from typing import Any
from weakref import WeakKeyDictionary

import torch
import torch.distributed as dist

from relaxc.autotune.timer import blocking_all_timers
from relaxc.base.patches import patch
from relaxc.base.run_environment import PREDICT
from relaxc.base.torch_compat.distributed import default_group
from relaxc.comm.collectives import own_calls
from relaxc.integrations.ddp.wrapper import plan_of

KNOWN_VERSIONS = ("2.5.", "2.6.")
POLL_STEPS = 3
"""A poll may take this many steps without delaying one. Each of its messages may queue behind a whole exchange."""
LEAVING_TIMEOUT = timedelta(seconds=20)
"""How long a rank that leaves a validation waits for the others. They may be in a collective of the module."""
GROUP_TIMEOUT = timedelta(0)
"""With this value, `Work.wait` uses the timeout of the process group."""


class _Signal(IntEnum):
    NONE = 0
    RECEIVED = 1
    HAS_LEFT_VALIDATION = 2


def defer_sigterm(lightning: Any) -> None:
    """Patch the package `lightning.pytorch` or `pytorch_lightning`. Called as soon as it is imported."""
    loop, connector = lightning.loops._TrainingEpochLoop, lightning.trainer.trainer._SignalConnector
    if not (lightning.__version__.startswith(KNOWN_VERSIONS) and hasattr(loop, "_broadcast_sigterm_tensor")):
        return
    broadcast, notify = loop._broadcast_sigterm_tensor, connector._sigterm_notifier_fn
    polls = WeakKeyDictionary[Any, _Polls]()

    def check(self: Any) -> None:
        if not _hides_exchanges():
            broadcast(self)
        elif not self.trainer.fit_loop._should_accumulate() and self._batches_that_stepped % POLL_STEPS == 0:
            polls.setdefault(self.trainer, _Polls()).advance(self.trainer)

    def note_signal(self: Any, number: int, frame: Any) -> None:
        if not _hides_exchanges():
            notify(self, number, frame)  # It makes a blocking broadcast, which no poll would match.
            return
        if not self.received_sigterm and (launcher := self.trainer.strategy.launcher) is not None:
            launcher.kill(number)
        self.received_sigterm = True

    def received_sigterm(self: Any) -> bool:
        """Hide the signal from a rank that must train on until the others know of it."""
        trains_on = (self.training or _validates_alone(self)) and self in polls and not polls[self].agreed
        return bool(self._signal_connector.received_sigterm and not trains_on)

    patch(loop, "_TrainingEpochLoop._broadcast_sigterm_tensor", check)
    patch(connector, "_SignalConnector._sigterm_notifier_fn", note_signal)
    patch(lightning.Trainer, "Trainer.received_sigterm", property(received_sigterm))
    _poll_outside_of_steps(lightning, polls)


def _poll_outside_of_steps(lightning: Any, polls: WeakKeyDictionary[Any, _Polls]) -> None:
    evaluation, fit = lightning.loops._EvaluationLoop, lightning.loops._FitLoop
    run_evaluation, reduce_metrics, end_fit = evaluation.run, evaluation._store_dataloader_outputs, fit.on_run_end
    terminated = lightning.utilities.exceptions.SIGTERMException

    def polls_of_validation(loop: Any) -> _Polls | None:
        is_shared = loop is loop.trainer.fit_loop.epoch_loop.val_loop and not _validates_alone(loop.trainer)
        return polls.get(loop.trainer) if is_shared else None

    def validate(self: Any) -> Any:
        """Let a signal end a rank's validation at once. Its batches can't poll, since their number may vary by rank."""
        if (own := polls_of_validation(self)) is None:
            return run_evaluation(self)
        own.agree(self.trainer)
        try:
            return run_evaluation(self)
        except terminated:
            if own.agreed != _Signal.HAS_LEFT_VALIDATION:
                own.agree(self.trainer, has_left=True)
            raise

    def check_before_metrics(self: Any) -> None:
        if (own := polls_of_validation(self)) is not None and own.agree(self.trainer) == _Signal.HAS_LEFT_VALIDATION:
            raise terminated
        reduce_metrics(self)

    def check_after_training(self: Any) -> None:
        if self.trainer in polls and polls[self.trainer].agree(self.trainer):
            raise terminated
        end_fit(self)

    patch(evaluation, "_EvaluationLoop.run", validate)
    patch(evaluation, "_EvaluationLoop._store_dataloader_outputs", check_before_metrics)
    patch(fit, "_FitLoop.on_run_end", check_after_training)


def _validates_alone(trainer: Any) -> bool:
    """Whether this rank's own clock has started the current validation. The other ranks may be training."""
    is_timed = getattr(trainer, "_val_check_time_interval", None) is not None
    return is_timed and trainer.validating and trainer.state.fn == "fit"


@cache
def _hides_exchanges() -> bool:
    """Whether the run's spec has steps that don't wait for the link. `relaxc predict` predicts such specs too."""
    plan = plan_of(None, None)
    return PREDICT in os.environ or (plan is not None and plan.manifest.has_steps_without_blocking)


class _Polls:
    """The polls of one trainer. At most one is in flight. All public methods are collective."""

    def __init__(self) -> None:
        self.agreed = _Signal.NONE
        """The highest signal of all ranks in the last poll that was read."""
        self._in_flight: tuple[Any, torch.Tensor] | None = None

    def advance(self, trainer: Any) -> None:
        """Read the last poll, and start the next one unless the ranks are about to end."""
        if not self._read(trainer):
            self._start(trainer)

    def agree(self, trainer: Any, has_left: bool = False) -> _Signal:
        """Start a poll, and wait for its result."""
        self._read(trainer)
        self._start(trainer, has_left)
        return self._read(trainer, LEAVING_TIMEOUT if has_left else GROUP_TIMEOUT)

    def _start(self, trainer: Any, has_left: bool = False) -> None:
        signal = _Signal.HAS_LEFT_VALIDATION if has_left else _Signal(trainer._signal_connector.received_sigterm)
        has_gloo = "cpu:gloo" in dist.get_backend_config()
        device = "cpu" if has_gloo else trainer.strategy.root_device
        signals = torch.full((dist.get_world_size(),), signal, dtype=torch.uint8, device=device)
        with suppress(RuntimeError), own_calls(default_group()):  # If a rank is lost, the plan names it.
            if has_gloo:  # Its all-reduce takes several round trips for each rank.
                self._in_flight = dist.all_to_all_single(signals, signals.clone(), async_op=True), signals
            else:
                self._in_flight = dist.all_reduce(signals, dist.ReduceOp.MAX, async_op=True), signals

    def _read(self, trainer: Any, timeout: timedelta = GROUP_TIMEOUT) -> _Signal:
        last, self._in_flight, self.agreed = self._in_flight, None, _Signal.NONE
        if last is not None:
            work, signals = last
            with suppress(RuntimeError), blocking_all_timers():
                work.wait(timeout)
                self.agreed = _Signal(int(signals.max()))
        if self.agreed:
            trainer._signal_connector.received_sigterm = True
        return self.agreed
