"""The interpreter for many workers: an array has a row for each worker, and all rows are computed together.

`relaxc simulate` uses it. It gives the same bits as Interpreter, which a test verifies for every spec. Arithmetic,
codecs and common exchanges work on all rows at once, and the rest runs worker by worker.
Programs with `after async` can't run here, because their workers are not in lockstep. Every parameter needs a gradient
in each iteration.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import Any, Protocol

import numpy as np

from relaxc.compiler.ir.program import (
    EXACT,
    After,
    Codec,
    Encode,
    Exchange,
    Expression,
    Optimizer,
    Program,
    Read,
    Reduce,
    SelfWeight,
    flattened,
    name_of,
    subexpressions,
)
from relaxc.compiler.numerics.codecs import NO_KEYS, Blocks, Keys, round_to
from relaxc.compiler.numerics.functions import REDUCE, Array, Evaluator, keep_where_nonfinite
from relaxc.compiler.reference.environment import OptimizerModel, ParameterState, Scope, Values, keep_if_nonfinite
from relaxc.compiler.reference.exchange import (
    OWNER,
    Encoded,
    ExchangeInstance,
    Residuals,
    add_residual,
    encoding_keys,
    extreme,
    scalar_of,
    shared_keys,
    store_residual,
)
from relaxc.compiler.reference.interpreter import Interpreter
from relaxc.plan.enums import ExchangeKind
from relaxc.plan.message_layout import chunk_ranges
from relaxc.plan.parameters import Parameter
from relaxc.plan.routes import EXTREMES, gathers, route_for
from relaxc.plan.topology.mixing import self_weight
from relaxc.plan.topology.registry import Rows as Matrix
from relaxc.plan.topology.registry import rows as rows_of
from relaxc.plan.topology.topology import Topology

Rows = Array
"""An array with a row for each worker."""


@dataclass(frozen=True)
class EncodedBatch:
    """The encoded messages of all workers (exchange.Encoded).

    `input` are the values that were encoded, of shape (workers, elements), and `messages` the bytes, (workers, bytes).
    """

    codec: Codec
    input: Rows
    messages: Rows
    first: int = 0
    shared: Keys = NO_KEYS

    def __len__(self) -> int:
        return len(self.input)

    def __getitem__(self, worker: int) -> Encoded:
        message = self.messages[worker].tobytes()
        return Encoded(self.codec, self.input[worker], message, {}, self.first, self.shared)

    def decoded(self, senders: Array | None = None) -> Rows:
        """The value that each worker decodes from its own message, or from the message of `senders[worker]`."""
        messages = self.messages if senders is None else self.messages[senders]
        return decode_all(self.codec, messages, self.input, self.first, self.shared)


def can_vectorize_codec(codec: Codec) -> bool:
    """Whether this module supports the codec. Codecs with a `guard` or with states run worker by worker."""
    return codec.guard is None and not codec.states


def encode_all(codec: Codec, values: Rows, keys: tuple[Any, Any], first: int, shared: Keys) -> EncodedBatch:
    """Encode a row for each worker. `keys` are two arrays: the first and the second key of each worker."""
    workers = len(values)
    parts = [np.zeros((workers, 0), np.uint8)]
    with np.errstate(all="ignore"):
        for rows, start, _ in _blocks(codec, values):
            blocks = Blocks(codec, rows.shape, values.dtype, keys, first + start, shared, workers)
            parts.append(blocks.encode(rows, {}).reshape(workers, -1))
    return EncodedBatch(codec, values, np.concatenate(parts, axis=1), first, shared)


def decode_all(codec: Codec, messages: Rows, near: Rows, first: int, shared: Keys) -> Rows:
    """Decode a message for each worker, whose own value is in `near`. The result has the shape and type of `near`."""
    workers = len(near)
    out = np.empty_like(near)
    at = 0
    size = near.dtype.itemsize
    with np.errstate(all="ignore"):
        for rows, start, count in _blocks(codec, near):
            end = at + codec.layout.block_bytes(rows.shape[1], size) * count
            received = np.ascontiguousarray(messages[:, at:end]).reshape(workers * count, -1)
            blocks = Blocks(codec, rows.shape, near.dtype, NO_KEYS, first + start, shared, workers)
            decoded = blocks.decode(received, rows)
            out[:, start : start + rows.size // workers] = np.broadcast_to(decoded, rows.shape).reshape(workers, -1)
            at = end
    return out


def _blocks(codec: Codec, values: Rows) -> Iterator[tuple[Rows, int, int]]:
    """The full blocks of all workers as rows, then their shorter last blocks.

    Each array comes with the index of its first element, and with its number of blocks for each worker.
    """
    elements = values.shape[1]
    block = codec.layout.block_of(elements)
    whole = elements // block * block
    if whole:
        yield np.ascontiguousarray(values[:, :whole]).reshape(-1, block), 0, whole // block
    if whole < elements:
        yield np.ascontiguousarray(values[:, whole:]), whole, 1


def can_vectorize_exchange(exchange: Exchange, values: Rows | EncodedBatch | Sequence[Any]) -> bool:
    """Whether this module supports the exchange. Others run worker by worker."""
    pre_encoded = isinstance(values, EncodedBatch)
    if isinstance(values, list) and not isinstance(values[0], float):
        return False
    if exchange.codec is not None and not can_vectorize_codec(exchange.codec):
        return False
    return gathers(exchange.kind, pre_encoded, exchange.route) or exchange.codec is None or exchange.codec.near is None


@dataclass
class VectorizedExchange:
    """An exchange.ExchangeInstance for all workers.

    `keys` are two arrays: the first and the second key of each worker. `matrix` is the topology's mixing matrix.
    """

    exchange: Exchange
    values: Rows | EncodedBatch
    residuals: Residuals
    parameter: Parameter
    seed: int
    iteration: int
    keys: tuple[Array, Array]
    matrix: Matrix | None

    def run(self) -> Rows:
        """The result on each worker."""
        route = route_for(self.exchange.route, self.exchange.has_open_route, len(self.residuals.worker))
        if gathers(self.exchange.kind, isinstance(self.values, EncodedBatch), route):
            return self._gather()
        assert not isinstance(self.values, EncodedBatch)
        if self.exchange.codec is None:
            return self._repeat(self._total(self.values))
        return self._repeat(self._reduce_to_owners(self.values, self.exchange.codec))

    def _repeat(self, row: Array) -> Rows:
        return np.broadcast_to(row, (len(self.values), row.size))

    def _total(self, rows: Rows) -> Array:
        kind = self.exchange.kind
        return extreme(kind, rows) if kind in EXTREMES else self._average(summed(rows))

    def _average(self, total: Array) -> Array:
        if self.exchange.kind != ExchangeKind.MEAN:
            return total
        with np.errstate(all="ignore"):
            mean: Array = total * total.dtype.type(1 / len(self.values))
        return mean

    # --- means and sums that are encoded twice

    def _reduce_to_owners(self, values: Rows, codec: Codec) -> Array:
        result: Array = np.zeros_like(values[0])
        workers = len(values)
        for start, stop in chunk_ranges(self.parameter.index, self.parameter.elements, codec.layout, workers):
            if start < stop:
                result[start:stop] = self._reduce_chunk(values, codec, slice(start, stop))
        return result

    def _reduce_chunk(self, values: Rows, codec: Codec, at: slice) -> Array:
        sent = self._encode(values[:, at], codec, at).decoded()
        return self._encode_result(self._total(sent), at)

    def _encode_result(self, total: Array, at: slice) -> Array:
        """Encode the sum as its owner does. Return the value that all workers decode."""
        instance = ExchangeInstance(self.exchange, [total], self.residuals, self.parameter, self.seed, self.iteration)
        message = instance.encode(total, at, OWNER, self.exchange.feedback == "both")
        return instance.decode(message.message, at)

    def _encode(self, value: Rows, codec: Codec, at: slice) -> EncodedBatch:
        """Encode the values of all workers, with error feedback if the exchange has it."""
        shared = shared_keys(self.seed, self.iteration, self.parameter)
        if self.exchange.feedback == "none":
            return encode_all(codec, np.ascontiguousarray(value), self.keys, at.start, shared)
        residual: Rows = self.residuals.worker[:, at]  # type: ignore[call-overload]
        value, keeps_residual = add_residual(value, residual, self.exchange, codec)
        messages = encode_all(codec, value, self.keys, at.start, shared)
        with np.errstate(all="ignore"):
            error = value - messages.decoded()
        store_residual(residual, np.where(keeps_residual, residual, error), codec, self.parameter)
        return messages

    # --- exchanges that are encoded once

    def _gather(self) -> Rows:
        messages = self._messages()
        if self.matrix is None:
            return self._repeat(self._total(messages.decoded()))
        senders, weights = neighbour_table(self.matrix)
        decoded = None if messages.codec.near is not None else messages.decoded()
        return self._average(self._mix(messages, decoded, senders, weights))

    def _messages(self) -> EncodedBatch:
        if isinstance(self.values, EncodedBatch):
            return self.values
        codec = self.exchange.codec or EXACT
        if codec is EXACT and self.exchange.feedback == "none":
            return _PlainBatch(EXACT, self.values, np.zeros((len(self.values), 0), np.uint8))
        return self._encode(self.values, codec, slice(0, self.values.shape[1]))

    def _mix(self, messages: EncodedBatch, decoded: Rows | None, senders: Array, weights: Array) -> Rows:
        """Add on each worker the values that it receives, in rank order.

        `senders` has a column for the first sender of each worker, one for the second, and so on; -1 means no more.
        """
        real = messages.input.dtype
        total = np.zeros_like(messages.input)
        with np.errstate(all="ignore"):
            for column in range(senders.shape[1]):
                sender = senders[:, column]
                weight = weights[:, column].astype(real).reshape(-1, 1)
                term = (messages.decoded(sender) if decoded is None else decoded[sender]) * weight
                total = term if column == 0 else np.where((sender >= 0).reshape(-1, 1), total + term, total)
        return np.asarray(total)


@dataclass(frozen=True)
class _PlainBatch(EncodedBatch):
    """Plain numbers, which are not encoded."""

    def decoded(self, senders: Array | None = None) -> Rows:
        return self.input if senders is None else self.input[senders]


def summed(rows: Rows) -> Array:
    """The sum of all rows, in rank order."""
    total: Array = rows[0].copy()
    with np.errstate(all="ignore"):
        for row in rows[1:]:
            total += row
    return total


@lru_cache(maxsize=8)
def neighbour_table(matrix: Matrix) -> tuple[Array, Array]:
    """The senders of each worker and their weights, one row for each worker. Missing senders are -1."""
    most = max(len(row) for row in matrix)
    senders = np.full((len(matrix), most), -1)
    weights = np.zeros((len(matrix), most))
    for worker, row in enumerate(matrix):
        for column, (peer, weight) in enumerate(row):
            senders[worker, column] = peer
            weights[worker, column] = weight
    return senders, weights


class VectorizedOptimizer(OptimizerModel, Protocol):
    """An optimizer that steps all workers at once, with the same settings on all of them."""

    def step_rows(self, parameter: Parameter, weights: Rows, grads: Rows) -> Rows:
        """The weights after a step. `weights` and `grads` are copies, with a row for each worker."""


def runs_in_lockstep(program: Program) -> bool:
    """Whether all workers run every block in the same iteration: the program has no `after async`."""
    statements = (s for body in program.bodies for s in flattened(body.statements))
    return not any(isinstance(s, After) and s.asynchronous for s in statements)


class RowEvaluator(Evaluator):
    """An Evaluator for all workers: tensors have the shape (workers, elements), parameter scalars (workers, 1)."""

    def array(self, e: Expression) -> Array:
        if isinstance(e, Reduce):
            return self.typed(REDUCE[e.function](np.atleast_2d(self.array(e.argument))))
        return super().array(e)


class VectorizedInterpreter(Interpreter):
    """An Interpreter whose workers are the rows of arrays."""

    optimizer: VectorizedOptimizer | None

    def __init__(
        self,
        program: Program,
        parameters: Sequence[Parameter],
        workers: int,
        seed: int = 0,
        weights: Sequence[Array] | None = None,
        optimizer: VectorizedOptimizer | None = None,
        max_norm: float | None = None,
    ) -> None:
        if not runs_in_lockstep(program):
            raise ValueError("a program with `after async` does not run in lockstep")
        super().__init__(program, parameters, workers, seed, weights, optimizer, max_norm=max_norm)

    def rows(self, parameter: int) -> Rows:
        """The weights of a parameter, a row for each worker."""
        return np.asarray(self._stores[parameter].weight)

    def advance(self, grads: Sequence[Rows]) -> None:
        """Run one iteration. `grads[parameter]` has the gradients that backward made, with a row for each worker."""
        self._run_iteration(grads)

    def _initialize(self, parameter: Parameter, weight: Array | None) -> ParameterState:
        store = super()._initialize(parameter, weight)
        store.weight = np.stack(store.weight)
        for name, values in store.states.items():
            if not isinstance(values[0], float):
                store.states[name] = np.stack([np.atleast_1d(value) for value in values])
        return store

    def _scope(self, parameter: Parameter, body: Any, store: ParameterState, grads: Any) -> Scope:
        scope = super()._scope(parameter, body, store, [])
        has_gradient = isinstance(grads, np.ndarray)  # not while states are initialized
        shape = self.workers, parameter.elements
        rows = grads.astype(scope.real) if has_gradient else np.zeros(shape, scope.real)
        scope.has_gradient.extend([has_gradient] * self.workers)
        return Scope(parameter, body, store, rows, scope.has_gradient, {}, self.iteration, self.everyone)

    # --- statements

    def _assign(self, name: str, values: Values, scope: Scope) -> None:
        states = scope.store.states
        if name == "weight":
            scope.store.weight = self._stored(values, scope)
        elif name == "grad":
            scope.grad[:] = self._stored(values, scope)
            scope.has_gradient[:] = [True] * self.workers
        elif isinstance(states[name], list):
            states[name] = [keep_if_nonfinite(old, new) for old, new in zip(states[name], values, strict=True)]
        else:
            states[name] = keep_where_nonfinite(states[name], self._stacked(values, scope))

    def _step(self, scope: Scope) -> None:
        if self.optimizer is not None and all(scope.has_gradient):
            new = self.optimizer.step_rows(scope.parameter, np.array(scope.store.weight), np.array(scope.grad))
            scope.store.weight = self._stored(new, scope)

    def _stacked(self, values: Values, scope: Scope) -> Rows:
        """A row for each worker. A number or a parameter scalar has one element."""
        if isinstance(values, np.ndarray):
            return values
        if isinstance(values[0], float):
            return np.asarray(values, scope.real).reshape(-1, 1)
        return np.stack([np.atleast_1d(value) for value in values])

    def _tensors(self, values: Values, scope: Scope) -> Rows:
        shape = self.workers, scope.parameter.elements
        return np.array(np.broadcast_to(self._stacked(values, scope).astype(scope.real, copy=False), shape))

    def _stored(self, values: Values, scope: Scope) -> Rows:
        return round_to(self._tensors(values, scope), scope.parameter.dtype)

    # --- expressions

    def _evaluate(self, e: Expression, scope: Scope) -> Values:
        results: dict[str, Values] = {}
        e = self._replace_exchanges(e, scope, results)
        if isinstance(e, Read) and (values := self._lookup(e.name, scope, results)) is not None:
            return np.array(values) if e.name == "grad" else values
        return self._compute(e, scope, results)

    def _compute(self, e: Expression, scope: Scope, results: Mapping[str, Values]) -> Values:
        """Compute `e` on all workers. Workers whose host scalars are equal are computed together."""
        numbers, tensors = self._all_operands(e, scope, results)
        matrices = {
            own.topology: self._self_weights(own.topology, scope)
            for own in subexpressions(e)
            if isinstance(own, SelfWeight)
        }
        groups: dict[tuple[float, ...], list[int]] = {}
        for worker, key in enumerate(zip(*numbers.values(), *matrices.values(), strict=True)):
            groups.setdefault(key, []).append(worker)
        if len(groups) <= 1:
            return self._spread(self._compute_group(e, scope, numbers, tensors, slice(None), 0))
        parts = [(group, self._compute_group(e, scope, numbers, tensors, group, group[0])) for group in groups.values()]
        return self._join_groups(parts)

    def _compute_group(
        self,
        e: Expression,
        scope: Scope,
        numbers: Mapping[str, Sequence[float]],
        tensors: Mapping[str, Rows],
        group: Any,
        first: int,
    ) -> float | Array:
        """The value of `e` on the workers `group`. `first` is one of them."""

        def own(topology: Topology) -> float:
            return self._self_weights(topology, scope)[first]

        rows = {name: values[group] for name, values in tensors.items()}
        scalars = {name: values[first] for name, values in numbers.items()}
        return RowEvaluator(scope.real, scalars, rows, own).value(e)

    def _spread(self, value: float | Array) -> Values:
        if isinstance(value, float):
            return [value] * self.workers
        return np.broadcast_to(value, (self.workers, value.shape[-1] if value.ndim else 1))

    def _join_groups(self, parts: Sequence[tuple[list[int], float | Array]]) -> Values:
        if isinstance(parts[0][1], float):
            values = {worker: value for group, value in parts for worker in group}
            return [values[worker] for worker in self.everyone]
        arrays = [(group, np.asarray(value)) for group, value in parts]
        out = np.empty((self.workers, max(a.shape[-1] for _, a in arrays)), arrays[0][1].dtype)
        for group, array in arrays:
            out[group] = array
        return out

    def _all_operands(
        self, e: Expression, scope: Scope, results: Mapping[str, Values]
    ) -> tuple[dict[str, Sequence[float]], dict[str, Rows]]:
        """The numbers that `e` reads, one for each worker, and its tensors and parameter scalars."""
        numbers: dict[str, Sequence[float]] = {}
        tensors: dict[str, Rows] = {}
        for read in subexpressions(e):
            if isinstance(read, Read | Optimizer):
                values = self._read_on_all(read, scope, results)
                if isinstance(values, list) and isinstance(values[0], float):
                    numbers[name_of(read)] = values
                else:
                    tensors[name_of(read)] = self._stacked(values, scope)
        return numbers, tensors

    def _read_on_all(self, read: Read | Optimizer, scope: Scope, results: Mapping[str, Values]) -> Values:
        if isinstance(read, Optimizer) and read.tensor:
            return [self._require_optimizer().state(worker, scope.parameter, read.name) for worker in self.everyone]
        if isinstance(read, Optimizer) or read.name == "lr":
            return [float(self._require_optimizer().number(0, scope.parameter, read.name))] * self.workers
        if (values := self._lookup(read.name, scope, dict(results))) is not None:
            return values
        if read.name == "rank":
            return [float(worker) for worker in self.everyone]
        return [float({"t": self.iteration, "workers": self.workers}[read.name])] * self.workers

    def _self_weights(self, topology: Topology, scope: Scope) -> list[float]:
        return [self_weight(topology, self.workers, scope.round, self.seed, worker) for worker in self.everyone]

    # --- messages and exchanges

    def _encode(self, encoding: Encode, values: Values, scope: Scope) -> Values:
        rows = self._tensors(values, scope)
        if not can_vectorize_codec(encoding.codec):
            return super()._encode(encoding, rows, scope)
        shared = shared_keys(self.seed, self.iteration, scope.parameter)
        return encode_all(encoding.codec, rows, self._keys(encoding.encoding_id, scope.parameter), 0, shared)

    def _keys(self, encoding_id: int, parameter: Parameter) -> tuple[Array, Array]:
        keys = [encoding_keys(self.seed, self.iteration, encoding_id, worker, parameter) for worker in self.everyone]
        return np.array([low for low, _ in keys]), np.array([high for _, high in keys])

    def _decode(self, messages: Values) -> Values:
        return messages.decoded() if isinstance(messages, EncodedBatch) else np.stack(super()._decode(messages))

    def residuals_of(self, encoding_id: int, parameter: Parameter) -> Residuals:
        key = encoding_id, parameter.index
        if key not in self.residuals:
            zeros = Residuals.zeros(parameter, self.workers)
            self.residuals[key] = Residuals(np.stack(zeros.worker), zeros.owner, zeros.states)  # type: ignore[arg-type]
        return self.residuals[key]

    def _exchange(self, exchange: Exchange, values: Values, scope: Scope) -> Values:
        pre_encoded = isinstance(values, EncodedBatch) or isinstance(values[0], Encoded)
        scalar = not pre_encoded and self._stacked(values, scope).shape[1] != scope.parameter.elements
        parameter = scalar_of(scope.parameter) if scalar else scope.parameter
        if can_vectorize_exchange(exchange, values):
            topology = exchange.topology
            matrix = None if topology is None else rows_of(topology, self.workers, scope.round, self.seed)
            residuals = self.residuals_of(exchange.encoding_id, parameter)
            rows = values if pre_encoded else self._stacked(values, scope)
            keys = self._keys(exchange.encoding_id, parameter)
            return VectorizedExchange(
                exchange, rows, residuals, parameter, self.seed, self.iteration, keys, matrix
            ).run()
        if pre_encoded:  # the remaining exchanges run worker by worker
            operands = list(values)
        else:
            rows = self._stacked(values, scope)
            operands = [row[0] for row in rows] if scalar else list(rows)
        return np.stack([np.atleast_1d(v) for v in super()._exchange(exchange, operands, scope)])
