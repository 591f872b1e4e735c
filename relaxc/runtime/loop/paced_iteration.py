"""An iteration of a paced loop, which other workers may skip (uneven/paced_loop.py)."""

from __future__ import annotations

from dataclasses import dataclass

from relaxc.errors import ExchangeError


@dataclass
class PacedIteration:
    """The events of the loop's body so far."""

    periods: set[int]
    """The periods of `AttachedPlan.every` in the loop's first iteration. No worker skips the end of such a period."""
    is_first: bool
    is_common: bool = False
    """Whether `every` has returned True, so that all workers run the rest of this iteration."""
    steps: int = 0

    def note_period(self, period: int, is_left_out: bool) -> None:
        """Called by `every`. Raises ExchangeError (RX0751) if a worker could skip the iteration in which it is due."""
        if self.is_first:
            self.periods.add(period)
        if not (self.steps or is_left_out) or not (self.is_common or period in self.periods):
            raise ExchangeError(
                "RX0751", f"relaxed.every({period}) precedes the step of a paced loop, or its first iteration lacks it",
                "call it in each iteration, after optimizer.step()",
            )  # fmt: skip


def collective_call_error(call: str) -> ExchangeError:
    return ExchangeError(
        "RX0751", f"{call} in an iteration of a paced loop, which other workers may skip",
        "put it under `if relaxed.every(100):`, after the step; log each worker's own loss",
    )  # fmt: skip
