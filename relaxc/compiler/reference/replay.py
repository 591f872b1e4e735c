"""Runs workers at different speeds, and replays the exchanges of a recorded run.

Without a record, the result of asynchronous exchanges depends on when they arrive. With the record of a run, the
interpreter gives the same bits as this run.

Workers can run at different speeds if all exchanges of the program are asynchronous. Otherwise they run in lockstep:
use one Interpreter with `arrivals`.
"""

from collections.abc import Callable, Sequence
from pathlib import Path

import msgspec

from relaxc.compiler.ir.program import Program
from relaxc.compiler.numerics.functions import Array
from relaxc.compiler.reference.async_schedule import APPLY, DROP, HOLD, ArrivalModel, AsyncRound, Mailbox, Peers
from relaxc.compiler.reference.environment import OptimizerModel
from relaxc.compiler.reference.exchange import Residuals
from relaxc.compiler.reference.interpreter import Interpreter
from relaxc.plan.parameters import Parameter

FLUSH = "flush"


class Event(msgspec.Struct, frozen=True):
    """A line of an event log, which `relaxed.record()` writes.

    A lockstep group has one line for each event, with the number of its first parameter. A line with the event `group`
    lists the parameters of a group.
    """

    t: int
    body: int
    parameter: int
    block: int
    event: str
    round: int = -1
    peers: tuple[tuple[int, int], ...] = ()
    parameters: tuple[int, ...] = ()


Key = tuple[int, int, int, int, int]
"""(worker, body, first parameter, block, round)"""


class Record:
    """The arrivals of a recorded run, as an ArrivalModel. `events` are by worker."""

    def __init__(self, events: Sequence[Sequence[Event]]) -> None:
        self._first_parameters: dict[tuple[int, int, int], int] = {}
        """The first parameter of a lockstep group, by body, block and parameter."""
        self._started: dict[Key, int] = {}
        """The iteration in which an exchange started."""
        self._ended: dict[Key, Event] = {}
        self._ended_in: dict[tuple[int, int], list[Event]] = {}
        """The exchanges that ended in an iteration, by worker and iteration."""

        for worker, events_of_worker in enumerate(events):
            for event in events_of_worker:
                self._add(worker, event)

    def _add(self, worker: int, event: Event) -> None:
        key = (worker, event.body, event.parameter, event.block, event.round)
        if event.event == "group":
            self._first_parameters |= {(event.body, event.block, p): event.parameter for p in event.parameters}
        elif event.event == "start":
            self._started[key] = event.t
        else:
            self._ended[key] = event
            self._ended_in.setdefault((worker, event.t), []).append(event)

    def started(self, exchange: AsyncRound) -> None:
        """Raises ValueError if the recorded run did not start this exchange in the same iteration."""
        if self._started.get(self._key(exchange)) != exchange.since:
            raise ValueError(f"worker {exchange.worker} started round {exchange.round} in another iteration")

    def status(self, exchange: AsyncRound, iteration: int, complete: bool) -> str:
        event = self._ended.get(self._key(exchange))
        if event is None or event.t != iteration:
            return HOLD
        return {"apply": APPLY, "drop": DROP}[event.event]

    def peers(self, exchange: AsyncRound) -> Peers | None:
        event = self._ended.get(self._key(exchange))
        return event.peers if event is not None else None

    def starts_in(self, worker: int, iteration: int) -> bool:
        """Whether a worker started an exchange in an iteration. The run may have ended within this iteration."""
        return any(key[0] == worker and t == iteration for key, t in self._started.items())

    def can_run(self, worker: int, iteration: int, done: Sequence[int]) -> bool:
        """Whether all messages that a worker needs in an iteration have been sent.

        `done` is the number of iterations that each worker has run.
        """
        return all(
            done[peer] > self._started[peer, event.body, event.parameter, event.block, round]
            for event in self._ended_in.get((worker, iteration), [])
            if event.event == "apply"
            for peer, round in event.peers
        )

    def _key(self, exchange: AsyncRound) -> Key:
        first = self._first_parameters[exchange.body, exchange.block, exchange.parameter]
        return exchange.worker, exchange.body, first, exchange.block, exchange.round


def read_record(path: str | Path, workers: int) -> Record:
    """Read the event logs in the folder `path`, one for each worker.

    Raises ValueError if a worker waited for its exchanges between two iterations, for `consensus()` or a checkpoint.
    The interpreter can't replay that.
    """
    decoder = msgspec.json.Decoder(Event)
    logs = []
    for rank in range(workers):
        lines = (Path(path) / f"rank{rank}.jsonl").read_bytes().splitlines()
        logs.append([decoder.decode(line) for line in lines])
    for rank, events in enumerate(logs):
        last = max((e.t for e in events if e.event != FLUSH), default=0)
        if any(e.event == FLUSH and e.t < last for e in events):
            raise ValueError(f"rank {rank} waited for its exchanges between two iterations")
    return Record(logs)


def replay(
    program: Program,
    parameters: Sequence[Parameter],
    workers: int,
    seed: int,
    weights: Sequence[Array],
    optimizer: Callable[[], OptimizerModel],
    record: Record,
    gradient: Callable[[int, int, Sequence[Array]], Sequence[Array]],
    iterations: Sequence[int],
) -> list[list[list[Array]]]:
    """Repeat a recorded run, in which each worker made its number of `iterations`.

    All workers start with `weights`. `optimizer` makes an optimizer for each worker, and
    `gradient(worker, iteration, weights)` returns its gradients. Return the weights of each worker after each of its
    iterations.

    Raises ValueError if the record is of another program.
    """
    team = Workers(program, parameters, workers, record, seed, weights)
    for interpreter in team.interpreters:
        interpreter.optimizer = optimizer()
    history: list[list[list[Array]]] = [[] for _ in range(workers)]
    # a worker may have started an exchange in an iteration that it did not finish
    counts = [count + 1 if record.starts_in(w, count) else count for w, count in enumerate(iterations)]
    while any(len(steps) < count for steps, count in zip(history, counts, strict=True)):
        done = [len(steps) for steps in history]
        worker = next((w for w in range(workers) if done[w] < counts[w] and record.can_run(w, done[w], done)), None)
        if worker is None:
            raise ValueError("this record applies an exchange before its peers have started it")
        if done[worker] < iterations[worker]:
            team.advance(worker, gradient(worker, done[worker], team.weights(worker)))
        else:
            team.advance(worker, [None] * len(parameters))
        history[worker].append([weight.copy() for weight in team.weights(worker)])
    return [steps[:count] for steps, count in zip(history, iterations, strict=True)]


class Workers:
    """Workers that run at different speeds. Call `advance` for one iteration of one worker.

    `residuals` are by (encoding id, parameter).
    """

    def __init__(
        self,
        program: Program,
        parameters: Sequence[Parameter],
        workers: int,
        arrivals: ArrivalModel,
        seed: int = 0,
        weights: Sequence[Array] | None = None,
        optimizer: OptimizerModel | None = None,
        max_norm: float | None = None,
    ) -> None:
        mailbox = Mailbox(workers, seed)
        self.residuals: dict[tuple[int, int], Residuals] = {}
        self.interpreters = [
            Interpreter(
                program,
                parameters,
                workers,
                seed,
                weights,
                optimizer,
                arrivals=arrivals,
                members=(w,),
                mailbox=mailbox,
                max_norm=max_norm,
            )
            for w in range(workers)
        ]
        for interpreter in self.interpreters:
            interpreter.residuals = self.residuals

    def iterations(self, worker: int) -> int:
        return self.interpreters[worker].iteration

    def weights(self, worker: int) -> list[Array]:
        return self.interpreters[worker].weights[worker]

    def advance(self, worker: int, grads: Sequence[Array | None]) -> list[Array | None]:
        """Run one iteration of `worker` with the gradients of its backward pass. Return its `.grad`.

        Raises ValueError if the arrival model applies an exchange that a peer has not started yet.
        """
        everyone: list[Sequence[Array | None]] = [[None] * len(grads) for _ in self.interpreters]
        everyone[worker] = grads
        return self.interpreters[worker].iterate(everyone)[worker]
