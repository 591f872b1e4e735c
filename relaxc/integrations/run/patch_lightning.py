"""Replaces Lightning's check for SIGTERM, which blocks on the link in each step, if the spec hides its exchanges.

The ranks instead start a *poll* every few steps, and read its result when the next poll is due. So all ranks learn of
a signal in the same step, whichever rank has got it, and Lightning then ends them after this step.
"""
# ruff: noqa: SLF001

import os
from contextlib import suppress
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


def defer_sigterm(lightning: Any) -> None:
    """Patch the package `lightning.pytorch` or `pytorch_lightning`. Called as soon as it is imported."""
    loop, connector = lightning.loops._TrainingEpochLoop, lightning.trainer.trainer._SignalConnector
    if not (lightning.__version__.startswith(KNOWN_VERSIONS) and hasattr(loop, "_broadcast_sigterm_tensor")):
        return
    broadcast, notify = loop._broadcast_sigterm_tensor, connector._sigterm_notifier_fn
    start_evaluation = lightning.loops._EvaluationLoop.on_run_start
    polls = WeakKeyDictionary[Any, _Polls]()

    def check(self: Any) -> None:
        if not _hides_exchanges():
            broadcast(self)
        elif not self.trainer.fit_loop._should_accumulate() and self._batches_that_stepped % POLL_STEPS == 0:
            polls.setdefault(self.trainer, _Polls()).advance(self.trainer)

    def check_before_validation(self: Any) -> None:
        """Share the signals so far, since a rank that has one would leave the validation without the others."""
        own = polls.get(self.trainer) if self is self.trainer.fit_loop.epoch_loop.val_loop else None
        for _ in range(2):  # The poll in flight may be older than a signal.
            if own is not None and not own.has_found_signal:
                own.advance(self.trainer)
        start_evaluation(self)

    def note_signal(self: Any, number: int, frame: Any) -> None:
        if not _hides_exchanges():
            notify(self, number, frame)  # It makes a blocking broadcast, which no poll would match.
            return
        if not self.received_sigterm and (launcher := self.trainer.strategy.launcher) is not None:
            launcher.kill(number)
        self.received_sigterm = True

    def received_sigterm(self: Any) -> bool:
        """Hide the signal from a rank that must train on until the others know of it."""
        trains_on = self.training and self in polls and not polls[self].has_found_signal
        return bool(self._signal_connector.received_sigterm and (not trains_on or self.fit_loop.done))

    patch(loop, "_TrainingEpochLoop._broadcast_sigterm_tensor", check)
    patch(lightning.loops._EvaluationLoop, "_EvaluationLoop.on_run_start", check_before_validation)
    patch(connector, "_SignalConnector._sigterm_notifier_fn", note_signal)
    patch(lightning.Trainer, "Trainer.received_sigterm", property(received_sigterm))


@cache
def _hides_exchanges() -> bool:
    """Whether the run's spec has steps that don't wait for the link. `relaxc predict` predicts such specs too."""
    plan = plan_of(None, None)
    return PREDICT in os.environ or (plan is not None and plan.manifest.has_steps_without_blocking)


class _Polls:
    """The polls of one trainer. At most one is in flight."""

    def __init__(self) -> None:
        self.has_found_signal = False
        self._in_flight: tuple[Any, torch.Tensor] | None = None

    def advance(self, trainer: Any) -> None:
        """Read the last poll, and start the next one unless the ranks are about to end. Collective."""
        last, self._in_flight, self.has_found_signal = self._in_flight, None, False
        with suppress(RuntimeError), own_calls(default_group()):  # If a rank is lost, the plan names it.
            if last is not None:
                work, flags = last
                with blocking_all_timers():
                    work.wait()
                self.has_found_signal = bool(flags.any())
            if self.has_found_signal:
                trainer._signal_connector.received_sigterm = True
            else:
                self._in_flight = _start_poll(trainer._signal_connector.received_sigterm, trainer.strategy.root_device)


def _start_poll(has_signal: bool, device: torch.device) -> tuple[Any, torch.Tensor]:
    has_gloo = "cpu:gloo" in dist.get_backend_config()
    flags = torch.full((dist.get_world_size(),), has_signal, dtype=torch.uint8, device="cpu" if has_gloo else device)
    if has_gloo:  # Its all-reduce takes several round trips for each rank.
        return dist.all_to_all_single(flags, flags.clone(), async_op=True), flags
    return dist.all_reduce(flags, dist.ReduceOp.MAX, async_op=True), flags
