"""Warns of a loop that accumulates gradients, and exchanges them after each micro-batch."""

from __future__ import annotations

from relaxc.log import advise
from relaxc.runtime.loop.checks.loop_check import LoopCheck

STEPS_IN_A_ROW = 3
"""The warning needs this many steps in a row, since a single step may follow steps that a GradScaler has skipped."""


class RepeatedExchanges(LoopCheck):
    """Counts the backward passes with an exchange between two steps. The passes of a closure don't count."""

    def __init__(self) -> None:
        self._exchanges, self._in_a_row, self._warned = 0, 0, False

    def backward_done(self) -> None:
        self._exchanges += 1

    def pre_update(self, _optimizer: int) -> None:
        if self._exchanges:  # a second optimizer may step with the same gradients
            self._in_a_row = self._in_a_row + 1 if self._exchanges > 1 else 0
        if self._in_a_row == STEPS_IN_A_ROW and not self._warned:
            self._warned = True
            advise(
                f"each step follows {self._exchanges} exchanges of the gradients, which send {self._exchanges} times "
                "the bytes of one. Put all micro-batches but the last into `with relaxed.no_sync():`"
            )

    def post_update(self, _optimizer: int) -> None:
        self._exchanges = 0
