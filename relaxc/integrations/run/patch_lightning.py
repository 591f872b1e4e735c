"""Lets Lightning's ranks handle a signal after the same batch, if the spec hides its exchanges.

With such a spec the ranks are in different steps, so none may act on a signal alone, and Lightning's own check would
block on the link in each step. A rank only notes SIGTERM and Slurm's requeue signal. Every few batches, the ranks start
a *poll* of these notes, and read its result when the next poll is due. A validation has no polls, since the ranks may
validate at other times, and with other numbers of batches.
"""
# ruff: noqa: SLF001

import os
import signal
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any
from weakref import WeakKeyDictionary

import torch
import torch.distributed as dist

from relaxc.autotune.timer import blocking_all_timers
from relaxc.base.patches import patch
from relaxc.base.run_environment import PREDICT
from relaxc.base.torch_compat.distributed import default_group
from relaxc.comm.collectives import own_calls
from relaxc.integrations.run.patch_ddp import hides_exchanges

type Handler = Callable[[Any, int, Any], None]

KNOWN_VERSIONS = ("2.5.", "2.6.")
POLL_STEPS, POLL_SECONDS = 3, 5.0
"""The interval between polls, whichever is shorter. torchrun kills the ranks 30 s after SIGTERM, and a signal takes
up to two intervals to arrive. If a batch takes over POLL_SECONDS, the ranks block on a poll after each batch."""


def defer_signals(lightning: Any) -> None:
    """Patch the package `lightning.pytorch` or `pytorch_lightning`. Called as soon as it is imported."""
    if not lightning.__version__.startswith(KNOWN_VERSIONS):
        return
    loop, connector = lightning.loops._TrainingEpochLoop, lightning.trainer.trainer._SignalConnector
    notify, requeue = connector._sigterm_notifier_fn, connector._slurm_sigusr_handler_fn
    check = getattr(loop, "_broadcast_sigterm_tensor", lambda _: None)  # It is new in 2.5.2.
    call_hooks, polls = lightning.trainer.call._call_callback_hooks, WeakKeyDictionary[Any, _Polls]()

    def deferred(handler: Handler) -> Handler:
        def note(self: Any, number: int, frame: Any) -> None:
            if self.trainer in polls:
                polls[self.trainer].note(self.trainer, number)
            else:
                handler(self, number, frame)

        return note

    def poll_and_call_hooks(trainer: Any, hook: str, *args: Any, **kwargs: Any) -> None:
        if hook == "on_fit_start" and trainer.world_size > 1 and (PREDICT in os.environ or hides_exchanges()):
            polls[trainer] = _Polls(requeue)
        elif hook in ("on_train_batch_end", "on_validation_batch_end") and trainer in polls:
            polls[trainer].after_batch(trainer)
        elif hook == "on_train_end" and trainer in polls:
            polls[trainer].poll(trainer, waits=True)
            if trainer.received_sigterm:
                raise lightning.utilities.exceptions.SIGTERMException
        elif hook == "setup":  # The trainer may validate or test after a fit.
            polls.pop(trainer, None)
        call_hooks(trainer, hook, *args, **kwargs)

    patch(loop, "_TrainingEpochLoop._broadcast_sigterm_tensor", lambda self: self.trainer in polls or check(self))
    patch(connector, "_SignalConnector._sigterm_notifier_fn", deferred(notify))
    patch(connector, "_SignalConnector._slurm_sigusr_handler_fn", deferred(requeue))
    patch(lightning.trainer.call, "call._call_callback_hooks", poll_and_call_hooks)


class _Polls:
    """The polls of one fit. At most one is in flight. `requeue` is Lightning's handler of Slurm's signal."""

    def __init__(self, requeue: Handler) -> None:
        self._requeue = requeue
        self._noted: dict[int, float] = {}
        """The signals that this rank has got and not yet handled, each with its time."""
        self._in_flight: tuple[Any, torch.Tensor] | None = None
        self._most_batches = 0
        """The batches that the slowest rank trains in POLL_SECONDS."""
        self._batches, self._steps, self._polled_at = 0, 0, time.monotonic()

    def note(self, trainer: Any, number: int) -> None:
        if number == signal.SIGTERM and number not in self._noted and trainer.strategy.launcher is not None:
            trainer.strategy.launcher.kill(number)  # Lightning passes it on to the ranks that it has started.
        self._noted.setdefault(number, time.monotonic())

    def after_batch(self, trainer: Any) -> None:
        if trainer.training:
            self._batches += 1
            self._steps += not trainer.fit_loop._should_accumulate()
            if self._batches >= self._most_batches or self._steps >= POLL_STEPS:
                self.poll(trainer)
        else:
            # The next poll may come after the scheduler's kill, so the ranks act alone. Slurm's signal reaches them
            # all, and must not wait: a faster rank would enter the collectives that end the validation.
            for number, noted_at in list(self._noted.items()):
                if number != signal.SIGTERM or time.monotonic() - noted_at > 2 * POLL_SECONDS:
                    self._handle(trainer, number)

    def poll(self, trainer: Any, waits: bool = False) -> None:
        """Read the last poll, and start the next one unless the ranks are about to end. Collective."""
        batch_seconds = (time.monotonic() - self._polled_at) / max(self._batches, 1)
        self._read(trainer)
        if not trainer.received_sigterm:
            self._start(trainer, batch_seconds)
        if waits or not self._most_batches:
            self._read(trainer)
        self._batches, self._steps, self._polled_at = 0, 0, time.monotonic()

    def _start(self, trainer: Any, batch_seconds: float) -> None:
        requeue_signal = max(self._noted.keys() - {signal.SIGTERM}, default=0)
        own = [batch_seconds, requeue_signal, signal.SIGTERM if signal.SIGTERM in self._noted else 0]
        has_gloo = "cpu:gloo" in dist.get_backend_config()
        device = "cpu" if has_gloo else trainer.strategy.root_device
        rows = torch.tensor([own] * dist.get_world_size(), dtype=torch.float32, device=device)
        with suppress(RuntimeError), own_calls(default_group()):  # If a rank is lost, the plan names it.
            if has_gloo:  # Its all-reduce takes several round trips for each rank.
                self._in_flight = dist.all_to_all_single(rows, rows.clone(), async_op=True), rows
            else:
                self._in_flight = dist.all_reduce(rows, dist.ReduceOp.MAX, async_op=True), rows

    def _read(self, trainer: Any) -> None:
        if self._in_flight is None:
            return
        (work, rows), self._in_flight = self._in_flight, None
        with suppress(RuntimeError), blocking_all_timers():
            work.wait()
        batch_seconds, *signals = rows.amax(0).tolist()
        self._most_batches = int(POLL_SECONDS / max(batch_seconds, 1e-3))
        for number in filter(None, signals):
            self._handle(trainer, int(number))

    def _handle(self, trainer: Any, number: int) -> None:
        if number == signal.SIGTERM:
            trainer._signal_connector.received_sigterm = True
        else:
            self._noted.pop(number, None)
            self._requeue(trainer._signal_connector, number, None)
