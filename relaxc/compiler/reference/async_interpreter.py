"""The part of the interpreter that runs `after async` blocks.

On each worker, an `after async` has at most one exchange in flight. In an iteration that reaches the block, a worker
does one of three things:

- It *starts* the exchange, if none is in flight and none was applied in this iteration. The lets that the exchange
  reads are evaluated, and the message is sent.
- It *applies* the result, if the exchange has arrived: it runs the block with the lets of the start, and with the
  weight and the states of this iteration.
- It does nothing and trains on.

A result is also applied in an iteration that does not run the surrounding block.

With `async(max = n)`, a real worker blocks after n iterations until its peers have sent their messages. The
interpreter's workers are all in the same iteration, so an exchange that a peer hasn't started stays in flight longer.
"""

from collections.abc import Sequence
from dataclasses import replace
from typing import Protocol

import numpy as np

from relaxc.compiler.analysis.summary import AsyncBlocks, async_blocks_of
from relaxc.compiler.ir.program import (
    After,
    Encode,
    Exchange,
    Expression,
    Let,
    Optimizer,
    Program,
    Read,
    Statement,
    exchanges,
)
from relaxc.compiler.numerics.functions import Array, Evaluator
from relaxc.compiler.reference.async_schedule import (
    APPLY,
    DROP,
    RESULT,
    WAIT,
    ArrivalModel,
    AsyncRound,
    Mailbox,
    Peers,
    PendingBlock,
    PendingLet,
    possible_peers,
)
from relaxc.compiler.reference.environment import Scope, Value, Values
from relaxc.compiler.reference.exchange import Encoded, ExchangeInstance, Residuals, scalar_of
from relaxc.plan.parameters import Parameter
from relaxc.plan.topology.mixing import self_weight
from relaxc.plan.topology.topology import Topology


class SynchronousPart(Protocol):
    """The members of Interpreter that this module uses."""

    program: Program
    bodies: list[int | None]
    workers: int
    seed: int
    iteration: int
    everyone: tuple[int, ...]

    def residuals_of(self, encoding_id: int, parameter: Parameter) -> Residuals: ...
    def _run_statements(self, statements: Sequence[Statement], scope: Scope) -> None: ...
    def _evaluate(self, e: Expression, scope: Scope) -> Values: ...
    def _replace_exchanges(self, e: Expression, scope: Scope, results: dict[str, Values]) -> Expression: ...
    def _operands(
        self, e: Expression, scope: Scope, results: dict[str, Values], worker: int
    ) -> tuple[dict[str, float], dict[str, Array]]: ...


class AsyncInterpreter:
    """Runs the `after async` blocks of `interpreter`, which runs all other statements."""

    def __init__(self, interpreter: SynchronousPart, arrivals: ArrivalModel, mailbox: Mailbox) -> None:
        self.interpreter = interpreter
        self.arrivals = arrivals
        self.mailbox = mailbox
        self.blocks = [async_blocks_of(body.statements) for body in interpreter.program.bodies]
        self.exchanges = [{e.encoding_id: e for e in exchanges(body.statements)} for body in interpreter.program.bodies]

    def _body(self, scope: Scope) -> int:
        return self.interpreter.bodies[scope.parameter.index] or 0

    def _blocks(self, scope: Scope) -> AsyncBlocks:
        return self.blocks[self._body(scope)] if self.blocks else AsyncBlocks()

    def _exchanges(self, block: int, scope: Scope) -> list[Exchange]:
        """The exchanges that an `after async` waits for."""
        by_id = self.exchanges[self._body(scope)]
        return [by_id[encoding_id] for encoding_id, b in self._blocks(scope).exchanges.items() if b == block]

    # --- which workers start or apply

    def plan_iteration(self, statements: Sequence[Statement], scope: Scope) -> Scope:
        """`scope` with the workers that start or apply each `after async` among `statements`."""
        blocks = [s for s in statements if isinstance(s, After) and s.asynchronous]
        if not blocks:
            return scope
        applying = {after.block: self._workers_that_apply(after, scope) for after in blocks}
        starting = {
            block: tuple(w for w in scope.members if w not in workers and (block, w) not in scope.store.in_flight)
            for block, workers in applying.items()
        }
        return replace(scope, applying={**scope.applying, **applying}, starting={**scope.starting, **starting})

    def _workers_that_apply(self, after: After, scope: Scope) -> tuple[int, ...]:
        return tuple(w for w in scope.members if self._has_arrived(after, w, scope))

    def _has_arrived(self, after: After, worker: int, scope: Scope) -> bool:
        """Ask the arrival model about the exchange of a worker. A cancelled one is deleted."""
        block = scope.store.in_flight.get((after.block, worker))
        if block is None:
            return False
        start = block.exchange
        now = self.interpreter.iteration
        peers = self._peers(start)
        complete = all(
            self.mailbox.is_complete(e, start.parameter, worker, start.round, peers)
            for e in self._exchanges(after.block, scope)
        )
        status = self.arrivals.status(start, now, complete)
        if status == DROP:
            del scope.store.in_flight[after.block, worker]
            return False
        reached_limit = after.max_staleness is not None and now - start.since >= after.max_staleness
        return status == APPLY or (status == WAIT and reached_limit and complete)

    def _peers(self, start: AsyncRound) -> Peers | None:
        return self.arrivals.peers(start) if start.neighbours else None

    # --- starting an exchange

    def is_asynchronous(self, e: Exchange, scope: Scope) -> bool:
        return e.encoding_id in self._blocks(scope).exchanges

    def iteration_of(self, encoding: Encode, worker: int, scope: Scope) -> int:
        """The number that seeds the random numbers of an encoding: the iteration, or the round of an `after async`."""
        block = self._blocks(scope).messages.get(encoding.encoding_id)
        return self.interpreter.iteration if block is None else self._round(block, worker, scope)

    def _round(self, block: int, worker: int, scope: Scope) -> int:
        return scope.store.rounds.get((block, worker), 0)

    def evaluate_let(self, let: Let, scope: Scope) -> bool:
        """Evaluate a let that belongs to an `after async`, on the workers that start its exchange.

        Return False for other lets, which the interpreter evaluates.
        """
        blocks = self._blocks(scope)
        if let.name in blocks.awaited:
            self._postpone(let, self._starting_scope(blocks.awaited[let.name], scope))
        elif let.name in blocks.encoded:
            starting = self._starting_scope(blocks.encoded[let.name], scope)
            scope.lets[let.name] = self.interpreter._evaluate(let.value, starting)  # noqa: SLF001
        else:
            return False
        return True

    def _starting_scope(self, block: int, scope: Scope) -> Scope:
        return replace(scope, members=scope.starting.get(block, ()))

    def send(self, e: Exchange, values: Values, scope: Scope) -> None:
        """Put the value of each worker in `scope.members` into the mailbox."""
        block = self._blocks(scope).exchanges[e.encoding_id]
        residuals = self.interpreter.residuals_of(e.encoding_id, scope.parameter)
        for w in scope.members:
            if not isinstance(values[w], Encoded) and np.ndim(values[w]) == 0:
                self.mailbox.scalars.add(e.encoding_id)
                scope = replace(scope, parameter=scalar_of(scope.parameter))
            value = values[w] if isinstance(values[w], Encoded) else scope.tensor(values[w])
            instance = ExchangeInstance(
                e,
                [value] * self.interpreter.workers,
                residuals,
                scope.parameter,
                self.interpreter.seed,
                self._round(block, w, scope),
            )
            self.mailbox.put(instance, w)

    def _postpone(self, let: Let, scope: Scope) -> None:
        """Postpone a let until its result arrives: send the values that it exchanges, and store its other operands."""
        results: dict[str, Values] = {}
        value = self.interpreter._replace_exchanges(let.value, scope, results)  # noqa: SLF001
        block = self._blocks(scope).awaited[let.name]
        for w in scope.members:
            numbers, tensors = self.interpreter._operands(value, scope, results, w)  # noqa: SLF001
            pending = PendingLet(let.name, value, numbers, tensors)
            scope.store.pending.setdefault((block, w), []).append(pending)

    def is_pending(self, read: Read | Optimizer, scope: Scope) -> bool:
        """Whether a name stands for the result of an exchange in flight, or for a let that needs it."""
        if isinstance(read, Optimizer) or read.name in scope.lets:
            return False
        return read.name.startswith(RESULT) or read.name in self._blocks(scope).awaited

    def run_block(self, after: After, scope: Scope) -> None:
        """Complete the start of an exchange on some workers, and apply a result on others."""
        for w in scope.starting.get(after.block, ()):
            self._start(after.block, w, scope)
        for w in scope.applying.get(after.block, ()):
            self._apply(after, w, scope)

    def _start(self, block: int, worker: int, scope: Scope) -> None:
        """Store the lets of this iteration until the result arrives."""
        round = self._round(block, worker, scope)
        scope.store.rounds[block, worker] = round + 1
        neighbours = possible_peers(self._exchanges(block, scope), self.interpreter.workers, worker)
        start = AsyncRound(
            worker, self._body(scope), scope.parameter.index, block, round, self.interpreter.iteration, neighbours
        )
        lets = {name: values[worker] for name, values in scope.lets.items() if values[worker] is not None}
        pending = scope.store.pending.pop((block, worker), [])
        scope.store.in_flight[block, worker] = PendingBlock(start, lets, pending)
        self.arrivals.started(start)

    # --- applying a result

    def apply_arrived(self, after: After, scope: Scope) -> None:
        """Apply results in an iteration that does not run the surrounding block."""
        for w in self._workers_that_apply(after, scope):
            self._apply(after, w, scope)

    def _apply(self, after: After, worker: int, scope: Scope) -> None:
        """Evaluate the postponed lets, then run the statements of the block on one worker."""
        block = scope.store.in_flight.pop((after.block, worker))
        start = block.exchange
        peers = self._peers(block.exchange)
        results = {
            f"{RESULT}{e.encoding_id}": self._receive(e, start, peers, scope)
            for e in self._exchanges(after.block, scope)
        }
        lets: dict[str, Value] = dict(block.lets)
        for pending in block.pending:
            lets[pending.name] = self._evaluate_pending(pending, {**lets, **results}, worker, scope)
        values = {
            name: [value if w == worker else None for w in self.interpreter.everyone] for name, value in lets.items()
        }
        inside = replace(scope, lets=values, round=start.round, members=(worker,))
        self.interpreter._run_statements(after.body, inside)  # noqa: SLF001

    def _receive(self, e: Exchange, start: AsyncRound, peers: Peers | None, scope: Scope) -> Array:
        residuals = self.interpreter.residuals_of(e.encoding_id, scope.parameter)
        if e.encoding_id not in self.mailbox.scalars:
            return self.mailbox.receive(e, scope.parameter, start, peers, residuals)
        return np.asarray(self.mailbox.receive(e, scalar_of(scope.parameter), start, peers, residuals)[0])

    def _evaluate_pending(self, let: PendingLet, known: dict[str, Value], worker: int, scope: Scope) -> Value:
        if isinstance(let.value, Read) and let.value.name in known:
            return known[let.value.name]
        tensors: dict[str, Array] = dict(let.tensors)
        numbers = dict(let.numbers)
        for name, value in known.items():
            if isinstance(value, float):
                numbers.setdefault(name, value)
            elif not isinstance(value, Encoded):
                tensors.setdefault(name, value)

        def weight_in(topology: Topology) -> float:
            return self_weight(topology, self.interpreter.workers, scope.round, self.interpreter.seed, worker)

        return Evaluator(scope.real, numbers, tensors, weight_in).value(let.value)
