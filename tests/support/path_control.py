"""Control flow for path_runner.py: the runtime's Control, with asynchronous exchanges that arrive as an ArrivalModel says.

The interpreter (relaxc/compiler/reference) evaluates control flow by its own code, so the tests compare the two.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass

from relaxc.compiler.reference.async_schedule import APPLY, DROP, ArrivalModel, AsyncRound


@dataclass(frozen=True)
class Started:
    """An asynchronous exchange in flight. `rounds` are those of the iteration that started it."""

    number: int
    rounds: Mapping[int, int]
    work: AsyncRound


class AsyncBlock:
    """An `after async` of one parameter on one worker, as Control asks about it.

    `start(number)` describes a new exchange; `is_sent(exchange)` tells if all its peers have sent their part.
    """

    def __init__(
        self, arrivals: ArrivalModel, start: Callable[[int], AsyncRound], is_sent: Callable[[AsyncRound], bool]
    ) -> None:
        self._arrivals, self._start, self._is_sent = arrivals, start, is_sent
        self._started = 0
        self.in_flight: Started | None = None
        self.applying: Started | None = None

    def poll_arrival(self, t: int, most: int | None) -> bool:
        self.applying = None
        if self.in_flight is None:
            return False
        work = self.in_flight.work
        is_sent = self._is_sent(work)
        status = self._arrivals.status(work, t, is_sent)
        # A real worker would block until a slower peer has sent. Here, as in the interpreter, all workers are in the
        # same iteration, so the exchange stays in flight until the peer has sent.
        overdue = is_sent and most is not None and t - work.since >= most
        if status == APPLY or (overdue and status != DROP):
            self.applying = self.in_flight
        if status in (APPLY, DROP) or overdue:
            self.in_flight = None
        return self.applying is not None

    @property
    def is_idle(self) -> bool:
        return self.in_flight is None and self.applying is None

    def skip_round(self, t: int) -> None:
        pass

    def start_round(self, t: int, rounds: Mapping[int, int]) -> int:
        number, self._started = self._started, self._started + 1
        self.in_flight = Started(number, dict(rounds), self._start(number))
        return number
