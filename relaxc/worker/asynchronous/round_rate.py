"""Warns if an asynchronous exchange runs much less often than its spec says.

A round that is due while the previous round is still in flight is skipped. A few skips are normal, but with many the
weights of the workers drift apart.
"""

from relaxc.base.log import warn_once

FIRST_WINDOW, LONGEST_WINDOW = 16, 256
"""The rates are compared after each window of possible rounds. The window doubles up to LONGEST_WINDOW."""
TOO_RARE = (
    "rank %d has started an asynchronous exchange %s, although the spec allows one every %.1f steps. A round is "
    "skipped while the previous round waits for the network or its peers, so the workers' weights may drift apart. "
    "Compress the exchange, give it a longer period, or let the workers wait with a low `async(max = N)`"
)


class RoundRate:
    """Counts the rounds that have started, and the rounds that were possible with peers that answer at once."""

    def __init__(self, rank: int) -> None:
        self._rank = rank
        self._window = FIRST_WINDOW
        self._has_warned = False
        self._begin_window(0)

    def _begin_window(self, t: int) -> None:
        self._first = t
        self._next_possible = t
        self._possible = self._started = 0

    def count_due_round(self, t: int, has_started: bool) -> None:
        """Count a round that is due in iteration `t`."""
        if not self._possible or t < self._first:  # A load may set the iteration back.
            self._begin_window(t)
        if t >= self._next_possible:
            if self._possible == self._window:
                self._end_window(t)
            self._possible += 1
            self._next_possible = t + 2  # The next iteration applies the result at the earliest, and starts no round.
        self._started += has_started

    def _end_window(self, t: int) -> None:
        if 2 * self._started < self._possible and not self._has_warned:
            self._has_warned = True
            steps = t - self._first
            rate = f"only every {steps / self._started:.1f} steps" if self._started else f"in none of {steps} steps"
            warn_once(TOO_RARE % (self._rank, rate, steps / self._possible))
        self._window = min(2 * self._window, LONGEST_WINDOW)
        self._begin_window(t)
