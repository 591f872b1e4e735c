"""Simulates an exchange thread, which processes pieces in the same order as runtime/engine/exchange_queue.cpp."""

from __future__ import annotations

import heapq
import math
from collections import Counter, deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from itertools import groupby

from relaxc.kinds import ActionKind
from relaxc.manifest import ExchangePlan
from relaxc.planner.predict.events import Compute, SimulatedEvent, Simulator, Thread
from relaxc.planner.predict.kernel_costs import KernelCosts
from relaxc.planner.predict.links import Links, MessageRun
from relaxc.schedule.actions import Action, Piece
from relaxc.schedule.pieces import pipeline_depth
from relaxc.schedule.transfers import TransferSchedule


@dataclass(frozen=True, slots=True)
class QueuedPiece:
    """A piece of a bucket, or a whole bucket to all-reduce."""

    bucket: int
    piece: Piece | None
    """None for an all-reduce."""
    exchange: ExchangePlan | None
    """None where no kernels run."""
    dense_bytes: int = 0
    """The bytes of the all-reduce."""

    @property
    def phases(self) -> int:
        return 2 if self.piece is None else len(self.piece.phases)


def queued_pieces(bucket: int, exchange: ExchangePlan, schedule: TransferSchedule) -> list[QueuedPiece]:
    """The pieces of one transfer of a bucket."""
    if exchange.rank and schedule.dense_bytes:  # the two factors are all-reduced one after the other
        return [QueuedPiece(bucket, None, None, schedule.dense_bytes // 2)] * 2
    if schedule.dense_bytes:
        return [QueuedPiece(bucket, None, None, schedule.dense_bytes)]
    return [QueuedPiece(bucket, piece, exchange if exchange.codec else None) for piece in schedule.pieces]


@dataclass(eq=False)
class Work:
    """One execution of an exchange for several buckets, as c10d::Work. The events are by bucket."""

    pieces: Sequence[QueuedPiece]
    ready: dict[int, SimulatedEvent] = field(default_factory=dict)
    """The bucket may be sent."""
    completed: dict[int, SimulatedEvent] = field(default_factory=dict)
    """The result has arrived."""
    all_completed: SimulatedEvent = field(default_factory=SimulatedEvent)

    def __post_init__(self) -> None:
        for piece in self.pieces:
            self.ready.setdefault(piece.bucket, SimulatedEvent())
            self.completed.setdefault(piece.bucket, SimulatedEvent())


class Queue:
    """Executes work in the order in which it is added."""

    def __init__(self, simulator: Simulator, links: Links, costs: KernelCosts) -> None:
        self._simulator, self._links, self._costs = simulator, links, costs
        self._waiting: deque[Work] = deque()
        self._added = SimulatedEvent()
        simulator.start(self._run())

    def push(self, work: Work) -> None:
        self._waiting.append(work)
        self._simulator.set(self._added)

    def _run(self) -> Thread:
        while True:
            while not self._waiting:
                self._added = SimulatedEvent()
                yield self._added
            work = self._waiting.popleft()
            yield from _Execution(work, self._simulator, self._links, self._costs).run()
            for event in work.completed.values():
                self._simulator.set(event)
            self._simulator.set(work.all_completed)


class _Execution:
    """Executes pieces as a pipeline.

    Phase k of piece i belongs to slot i + k * depth. While the next bucket is not ready, the started pieces may
    advance by fewer than 2 * depth slots.
    """

    def __init__(self, work: Work, simulator: Simulator, links: Links, costs: KernelCosts) -> None:
        self._work, self._simulator, self._links, self._costs = work, simulator, links, costs
        self._pieces = work.pieces
        self._depth = pipeline_depth(links.window, [p.piece.size if p.piece else 0 for p in work.pieces])
        self._phase = [0] * len(self._pieces)
        """The next phase of each piece."""
        self._all_reduces: dict[int, SimulatedEvent] = {}
        self._in_flight: list[tuple[float, int, int]] = []
        """A heap with the slot, the next phase and the number of each started piece."""
        self._unfinished = Counter(piece.bucket for piece in self._pieces)
        """The number of unfinished pieces by bucket."""
        self._started = 0
        self._start_time = 0.0

    def run(self) -> Thread:
        if self._pieces:
            yield self._next_ready()
        self._start_time = self._simulator.now
        while self._started < len(self._pieces) or self._in_flight:
            if self._starts_next():
                yield self._next_ready()
                self._started += 1
                yield from self._advance(self._started - 1)
            else:
                yield from self._advance(heapq.heappop(self._in_flight)[-1])
        self._links.exchanges.append((self._start_time, self._simulator.now))

    def _next_ready(self) -> SimulatedEvent:
        return self._work.ready[self._pieces[self._started].bucket]

    def _starts_next(self) -> bool:
        """Whether the next piece starts before a started piece continues."""
        slot = self._in_flight[0][0] if self._in_flight else math.inf
        if self._started == len(self._pieces) or slot < self._started:
            return False
        return slot >= self._started + 2 * self._depth or self._next_ready().time is not None

    def _advance(self, number: int) -> Thread:
        """Do the next phase of a piece."""
        piece = self._pieces[number]
        yield from self._next_phase(number, piece)
        if (phase := self._phase[number]) < piece.phases:
            slot = math.inf if piece.piece is None else number + phase * self._depth  # all-reduces end last
            heapq.heappush(self._in_flight, (slot, phase, number))
            return
        self._unfinished[piece.bucket] -= 1
        if not self._unfinished[piece.bucket]:
            self._simulator.set(self._work.completed[piece.bucket])

    def _next_phase(self, number: int, queued: QueuedPiece) -> Thread:
        phase = self._phase[number]
        self._phase[number] += 1
        if queued.piece is not None:
            yield from self._actions(number, queued, queued.piece, queued.piece.phases[phase])
        elif phase == 0:
            self._all_reduces[number] = self._links.all_reduce(queued.dense_bytes, queued.bucket)
        else:
            yield self._all_reduces[number]

    def _actions(self, number: int, queued: QueuedPiece, piece: Piece, actions: Iterable[Action]) -> Thread:
        shared, per_machine = self._links.shared(queued.exchange), self._links.network.per_machine
        for (kind, tag, within_node), alike in groupby(actions, lambda a: (a.kind, a.tag, a.peer < per_machine)):
            if kind in (ActionKind.RUN, ActionKind.CHECK):
                yield from self._kernels(queued, alike)
            elif kind in (ActionKind.SEND, ActionKind.RECEIVE):
                sizes = [piece.buffers[action.buffer] for action in alike]
                run = MessageRun((self, number, tag), within_node, sizes, queued.bucket)
                if kind == ActionKind.SEND:
                    self._links.send(run, shared.out, self._start_time)
                else:
                    yield self._links.receive(run, shared.into)

    def _kernels(self, queued: QueuedPiece, actions: Iterable[Action]) -> Thread:
        codec = None if queued.exchange is None else queued.exchange.codec
        for action in actions:
            if action.kernel is not None and codec is not None:
                elements = sum(r.elements for r in action.ranges)
                cost = self._costs.route_kernel(action.kernel, codec, elements, len(action.inputs))
                yield Compute(cost.decode, "decode", action.kernel.label, queued.bucket)
                yield Compute(cost.encode, "encode", action.kernel.label, queued.bucket)
