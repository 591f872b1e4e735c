"""The interpreter for many workers: an array has a row for each worker, and all rows are computed together.

`relaxc simulate` uses it. It gives the same bits as Interpreter, which a test verifies for every spec. Arithmetic,
codecs and common exchanges work on all rows at once (vectorized_exchange.py), and the rest runs worker by worker.
Programs with `after async` can't run here, because their workers are not in lockstep. Every parameter needs a gradient
in each iteration.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping, Sequence
from typing import Any, Protocol

import numpy as np

from relaxc.compiler.ir.program import (
    After,
    Encode,
    Exchange,
    Expression,
    GradientExchange,
    Optimizer,
    Program,
    Read,
    Reduce,
    SelfWeight,
    flattened,
    name_of,
    subexpressions,
)
from relaxc.compiler.numerics.arithmetic import Evaluator, keep_where_nonfinite, no_round
from relaxc.compiler.numerics.codecs import round_to
from relaxc.compiler.numerics.functions import Array, norm
from relaxc.protocol.parameters import Parameter
from relaxc.protocol.topology.mixing_weights import self_weight
from relaxc.protocol.topology.registry import rows as rows_of
from relaxc.protocol.topology.topology import Topology
from relaxc.reference.environment import DelayedLets, OptimizerModel, ParameterState, Scope, Values, keep_if_nonfinite
from relaxc.reference.exchange import Encoded, Residuals, encoding_keys, scalar_of, shared_keys
from relaxc.reference.interpreter import Interpreter
from relaxc.reference.vectorized_exchange import (
    EncodedBatch,
    Rows,
    VectorizedExchange,
    can_vectorize_codec,
    can_vectorize_exchange,
    encode_all,
)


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
        if isinstance(e, Reduce) and e.function == "norm":
            return self.typed(norm(np.atleast_2d(self.array(e.argument))))
        return super().array(e)


class VectorizedInterpreter(Interpreter):
    """An Interpreter whose workers are the rows of arrays."""

    optimizer: VectorizedOptimizer | None

    def __init__(
        self, program: Program, parameters: Sequence[Parameter], workers: int, seed: int = 0,
        weights: Sequence[Array] | None = None, optimizer: VectorizedOptimizer | None = None,
        max_norm: float | None = None,
    ) -> None:  # fmt: skip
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

    # --- the gradient exchange that runs during backward

    def _exchange_gradient(self, gradient: GradientExchange, scope: Scope) -> None:
        mean = self._exchange(gradient.exchange, np.array(scope.grad), scope)
        queue = scope.store.queues.setdefault(-1, deque())
        queue.append(
            DelayedLets(self.iteration + gradient.delay, {"grad": mean}, scope.round, tuple(scope.has_gradient))
        )
        arrived = queue.popleft() if queue[0].due <= self.iteration else None
        scope.has_gradient[:] = [arrived is not None] * self.workers
        scope.grad[:] = 0 if arrived is None else self._stored(arrived.lets["grad"], scope)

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
        """Compute the workers with equal numbers together."""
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
        self, e: Expression, scope: Scope, numbers: Mapping[str, Sequence[float]], tensors: Mapping[str, Rows],
        group: Any, first: int,
    ) -> float | Array:  # fmt: skip
        """The value of `e` on the workers `group`. `first` is one of them."""
        topologies = any(isinstance(part, SelfWeight) for part in subexpressions(e))

        def own(topology: Topology) -> float:
            return self._self_weights(topology, scope)[first]

        rows = {name: values[group] for name, values in tensors.items()}
        scalars = {name: values[first] for name, values in numbers.items()}
        return RowEvaluator(scope.real, scalars, rows, own if topologies else no_round).value(e)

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
        key = encoding_id, parameter.number
        if key not in self.residuals:
            zeros = Residuals.zeros(parameter, self.workers)
            self.residuals[key] = Residuals(np.stack(zeros.worker), zeros.owner, zeros.states)  # type: ignore[arg-type]
        return self.residuals[key]

    def _exchange(
        self, exchange: Exchange, values: Values, scope: Scope, has_gradient: Sequence[bool] | None = None
    ) -> Values:
        coded = isinstance(values, EncodedBatch) or isinstance(values[0], Encoded)
        scalar = not coded and self._stacked(values, scope).shape[1] != scope.parameter.elements
        parameter = scalar_of(scope.parameter) if scalar else scope.parameter
        if can_vectorize_exchange(exchange, values):
            matrix = None if exchange.topology is None else self._matrix_rows(exchange.topology, scope.round)
            residuals = self.residuals_of(exchange.encoding_id, parameter)
            rows = values if coded else self._stacked(values, scope)
            keys = self._keys(exchange.encoding_id, parameter)
            return VectorizedExchange(
                exchange, rows, residuals, parameter, self.seed, self.iteration, keys, matrix
            ).run()
        return self._exchange_worker_by_worker(exchange, values, scope, coded, scalar)

    def _exchange_worker_by_worker(
        self, exchange: Exchange, values: Values, scope: Scope, coded: bool, scalar: bool
    ) -> Values:
        if coded:
            operands = list(values)
        else:
            rows = self._stacked(values, scope)
            operands = [row[0] for row in rows] if scalar else list(rows)
        return np.stack([np.atleast_1d(v) for v in super()._exchange(exchange, operands, scope)])

    def _matrix_rows(self, topology: Topology, round: int) -> Any:
        return rows_of(topology, self.workers, round, self.seed)
