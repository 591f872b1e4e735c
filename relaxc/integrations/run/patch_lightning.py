"""Replaces Lightning's check for SIGTERM, which blocks on the link in each step, if the spec hides its exchanges.

The ranks instead start a *poll* every few steps, and read its result when the next poll is due. So all ranks learn of
a signal in the same step, whichever rank has got it, and Lightning then ends them after this step. A last poll follows
the training. A validation has none, since the ranks may validate at other times, and with other numbers of batches.
"""
# ruff: noqa: SLF001

import os
import time
from contextlib import suppress
from functools import cache
from math import inf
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
VALIDATION_GRACE = 10.0
"""Seconds after its signal at which a rank leaves a validation alone, since a scheduler will soon kill it."""


def defer_sigterm(lightning: Any) -> None:
    """Patch the package `lightning.pytorch` or `pytorch_lightning`. Called as soon as it is imported."""
    loop, connector = lightning.loops._TrainingEpochLoop, lightning.trainer.trainer._SignalConnector
    if not (lightning.__version__.startswith(KNOWN_VERSIONS) and hasattr(loop, "_broadcast_sigterm_tensor")):
        return
    broadcast, notify = loop._broadcast_sigterm_tensor, connector._sigterm_notifier_fn
    end_fit = lightning.loops._FitLoop.on_run_end
    polls = WeakKeyDictionary[Any, _Polls]()

    def check(self: Any) -> None:
        if not _hides_exchanges():
            broadcast(self)
        elif not self.trainer.fit_loop._should_accumulate() and self._batches_that_stepped % POLL_STEPS == 0:
            polls.setdefault(self.trainer, _Polls()).advance(self.trainer)

    def check_after_training(self: Any) -> None:
        if (own := polls.pop(self.trainer, None)) is not None and own.finish(self.trainer):
            raise lightning.utilities.exceptions.SIGTERMException
        end_fit(self)

    def note_signal(self: Any, number: int, frame: Any) -> None:
        if not _hides_exchanges():
            notify(self, number, frame)  # It makes a blocking broadcast, which no poll would match.
            return
        if not self.received_sigterm and (launcher := self.trainer.strategy.launcher) is not None:
            launcher.kill(number)
        self.received_sigterm = True
        if (own := polls.get(self.trainer)) is not None:
            own.leaves_at = min(own.leaves_at, time.monotonic() + VALIDATION_GRACE)

    def received_sigterm(self: Any) -> bool:
        return bool(self._signal_connector.received_sigterm and not (self in polls and polls[self].hides_signal(self)))

    patch(loop, "_TrainingEpochLoop._broadcast_sigterm_tensor", check)
    patch(lightning.loops._FitLoop, "_FitLoop.on_run_end", check_after_training)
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
        self.leaves_at = inf
        """When this rank leaves a validation, by the monotonic clock."""
        self._has_found_signal = False
        self._in_flight: tuple[Any, torch.Tensor] | None = None

    def hides_signal(self, trainer: Any) -> bool:
        """Whether a rank with a signal must go on, since the others don't know of it yet."""
        validates = trainer.validating and trainer.state.fn == "fit" and time.monotonic() < self.leaves_at
        return (trainer.training or validates) and not self._has_found_signal

    def advance(self, trainer: Any) -> None:
        """Read the last poll, and start the next one unless the ranks are about to end. Collective."""
        if not self._read(trainer):
            self._start(trainer)

    def finish(self, trainer: Any) -> bool:
        """Return whether any rank has got a signal so far. Collective."""
        self.advance(trainer)
        return self._has_found_signal or self._read(trainer)

    def _start(self, trainer: Any) -> None:
        has_signal, has_gloo = trainer._signal_connector.received_sigterm, "cpu:gloo" in dist.get_backend_config()
        device = "cpu" if has_gloo else trainer.strategy.root_device
        flags = torch.full((dist.get_world_size(),), has_signal, dtype=torch.uint8, device=device)
        with suppress(RuntimeError), own_calls(default_group()):  # If a rank is lost, the plan names it.
            if has_gloo:  # Its all-reduce takes several round trips for each rank.
                self._in_flight = dist.all_to_all_single(flags, flags.clone(), async_op=True), flags
            else:
                self._in_flight = dist.all_reduce(flags, dist.ReduceOp.MAX, async_op=True), flags

    def _read(self, trainer: Any) -> bool:
        last, self._in_flight, self._has_found_signal = self._in_flight, None, False
        if last is not None:
            work, flags = last
            with suppress(RuntimeError), blocking_all_timers():
                work.wait()
                self._has_found_signal = bool(flags.any())
        if self._has_found_signal:
            trainer._signal_connector.received_sigterm = True
        return self._has_found_signal
