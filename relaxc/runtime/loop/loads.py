"""Finds out whether the script has loaded other weights, and then starts the plan anew from these weights."""

from __future__ import annotations

from collections import Counter

import torch
from torch import nn

from relaxc.log import advise
from relaxc.runtime.attach_results import Connection, ScheduledPlan
from relaxc.runtime.comm.averaging import checksum
from relaxc.runtime.state.entries import entries, release_unused

FREQUENT_LOADS, FREQUENT_STEPS = 4, 12
"""This many loads within this many steps discard a large part of the training."""


class Loads:
    """Compares the weights at the next training pass with the weights from before `load_state_dict`.

    Weights that are equal again by then don't count as loaded, so a script may swap a running average in and out.
    Before the first iteration of a run, any change counts as a load, even a write through `.data`.
    """

    def __init__(self, scheduled: ScheduledPlan, connection: Connection, has_membership: bool, is_new: bool) -> None:
        """`is_new` is False if the states of the plan come from a run that has already trained."""
        self._connection, self._programs, self._weights = connection, connection.programs, scheduled.parameters.local
        self._votes_on_loads = not (scheduled.manifest.shows_one_model or has_membership)
        self._calls = Counter[int]()
        """By the id of a module, the number of its `load_state_dict` calls since the last training pass."""
        self._recent: list[int] = []
        """The iterations in which the plan has lately started anew."""
        self._has_states = not is_new
        """Whether the plan's states were loaded. Weights that are loaded before or after them cause no new start."""
        self._is_first = is_new
        self._expected = self._before = self._checksum() if is_new and self._programs else None
        """Checksums of the weights as the plan has left them, and just before the first `load_state_dict`. They differ
        if the script has already written to the result in place, as torch.distributed.checkpoint does."""
        self._was_written = False
        """Whether weights that have no result were written in place before the first `load_state_dict`."""

    def before_load(self, module: nn.Module) -> None:
        if not self._calls:
            self._programs.complete()
        self._calls[id(module)] += 1
        if self._expected is None and not self._has_states:
            shown = {n: value for result in self._programs.result_buckets for n, value in result.shown_weights()}
            self._expected = int(checksum([shown.get(n, weight) for n, weight in enumerate(self._weights)]))
            self._before = self._checksum()
            self._was_written = any(p.changed_weight() for p in self._programs.per_optimizer if not p.result)

    def forget(self, has_states: bool = False) -> None:
        """Accept the weights as they are. `has_states` says that the plan's state was loaded."""
        self._expected, self._has_states, self._is_first = None, has_states, False
        self._calls.clear()

    @property
    def has_changed_weights(self) -> bool:
        if self._expected is None:
            return False
        current = self._checksum()
        is_undone = self._has_loaded_twice and current == self._before
        return (self._was_written or current != self._expected) and not is_undone

    @property
    def _has_loaded_twice(self) -> bool:
        return max(self._calls.values(), default=0) > 1

    def settle(self, in_backward: bool = False) -> bool:
        """Start anew if other weights were loaded, and return whether they were.

        If the models of the workers hold different weights, the workers decide together:

            Ranks 0 and 1 hold the weights 3 and 5, and both load the checkpoint of rank 0.
            Rank 0 sees no change, and rank 1 sees 5 become 3. Rank 1 reports the change, so both start anew.

        A swap that was undone needs no such decision, so one worker may swap alone.
        """
        is_loaded = self.has_changed_weights
        needs_vote = self._expected is not None and not self._is_first and (is_loaded or not self._has_loaded_twice)
        if self._votes_on_loads and needs_vote:
            exchanges = self._programs.async_exchanges
            with self._connection.failures.collective("load_state_dict()"):
                is_loaded = any((exchanges or self._connection).groups.gather(is_loaded))
        if is_loaded:
            self._start_anew(in_backward)
        elif self._calls:
            self._programs.accept_weights()
        self.forget(self._has_states)
        return is_loaded

    def warn_if_frequent(self, iteration: int) -> None:
        """Count a load. With a load after each step, no delayed exchange would ever arrive."""
        self._recent = [*(earlier for earlier in self._recent if iteration - earlier < FREQUENT_STEPS), iteration]
        if self._programs and len(self._recent) >= FREQUENT_LOADS:
            advise(
                "the script loads other weights every few steps, and each load discards the updates that are not yet "
                "exchanged. Change the parameters in place instead of calling load_state_dict, or use quickstart"
            )

    @torch.no_grad()
    def _start_anew(self, in_backward: bool) -> None:
        """Drop the exchanges in flight, and clear all residuals and states."""
        reducer = self._connection.reducer
        if not in_backward:  # in a backward pass, the gradient exchange already has gradients of the new weights
            reducer.restore(reducer.iterations, [])
        self._programs.discard_iteration()
        for entry in entries(self._connection):
            is_in_use = in_backward and entry.bucket.holds_gradients
            if (entry.is_residual or entry.buffer.kind == "state") and not is_in_use:
                entry.view.zero_()
        for programs in self._programs.per_optimizer:
            programs.initialize()
        release_unused(self._connection)
        self._programs.resume_async()

    def _checksum(self) -> int:
        return int(checksum(self._weights))
