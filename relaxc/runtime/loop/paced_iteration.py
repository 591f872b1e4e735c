"""An iteration of a paced loop, which other workers may skip (uneven/paced_loop.py)."""

from __future__ import annotations

from dataclasses import dataclass

from relaxc.errors import ExchangeError


@dataclass
class PacedIteration:
    """Records the calls that the body of a paced loop has made in one iteration."""

    periods: set[int]
    """The periods of `AttachedPlan.every` in the loop's first iteration. No worker skips the end of such a period."""
    is_first: bool
    is_common: bool = False
    """Whether `every` has returned True, so that all workers run the rest of this iteration."""
    steps: int = 0

    def note_period(self, period: int, is_left_out: bool) -> None:
        """Record a call of `every`. Raises ExchangeError (RX0751) if a worker could skip the end of the period."""
        if self.is_first:
            self.periods.add(period)
        is_after_step = self.steps > 0 or is_left_out
        is_known_to_all = self.is_common or period in self.periods
        if not (is_after_step and is_known_to_all):
            raise ExchangeError(
                "RX0751", f"relaxed.every({period}) precedes the step of a paced loop, or its first iteration lacks it",
                "call it in each iteration, after optimizer.step()",
            )  # fmt: skip


def collective_call_error(call: str) -> ExchangeError:
    return ExchangeError(
        "RX0751", f"{call} in an iteration of a paced loop, which other workers may skip",
        "put it under `if relaxed.every(100):`, after the step; log each worker's own loss",
    )  # fmt: skip
