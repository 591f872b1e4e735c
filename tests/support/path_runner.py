"""Run paths in numpy for N workers, one parameter after the other, as the runtime does but without messages.

The interpreter must give the same bits. Values that a pass must not rely on are destroyed: gradients are NaN in the
stage `end_of_step`, and an exchange buffer can be used again only after its exchange has completed.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

import numpy as np
from path_control import AsyncBlock

from relaxc.compiler.ir.paths import (
    FINITE,
    STORED,
    FusedKernel,
    PathBody,
    Paths,
    Transfer,
    expressions,
)
from relaxc.compiler.ir.program import (
    Apply,
    Assign,
    Body,
    Exchange,
    Expression,
    Optimizer,
    Program,
    Read,
    name_of,
    subexpressions,
    untransposed,
)
from relaxc.compiler.numerics.codecs import encode, round_to
from relaxc.compiler.numerics.functions import Array, Evaluator, cpu_scalar, keep_where_nonfinite
from relaxc.compiler.reference.async_schedule import (
    ArrivalModel,
    AsyncRound,
    FixedDelay,
    Mailbox,
    Peers,
    possible_peers,
)
from relaxc.compiler.reference.environment import OptimizerModel
from relaxc.compiler.reference.exchange import (
    Encoded,
    ExchangeInstance,
    Residuals,
    encoding_keys,
    real_type,
    run_exchange,
    scalar_of,
    shared_keys,
)
from relaxc.compiler.reference.interpreter import Interpreter
from relaxc.plan.enums import WHOLE, OperandKind, Shape
from relaxc.plan.extents import resized
from relaxc.plan.manifest import GRAD, WEIGHT, Number, Operand, OperationPlan, PathPlan, predicates_of
from relaxc.plan.parameters import Parameter, assign, elements_before
from relaxc.plan.random_numbers import matrix_key, stagger_offset
from relaxc.plan.scalar_expressions import evaluate
from relaxc.plan.schedule.control_flow import Control
from relaxc.plan.topology.mixing import self_weight, weights
from relaxc.plan.topology.topology import from_plain

NOTHING = np.nan
MAX_IDLE_PASSES = 1000
"""The number of passes over all workers, with none of them finishing, that counts as a deadlock."""


@dataclass
class _Store:
    """The memory of one parameter.

    Tensors and scalars are indexed by worker and name. Exchange buffers and saved values are indexed by (number, copy).
    """

    tensors: list[dict[str, Array]]
    numbers: list[dict[str, float]]
    controls: list[Control] = field(default_factory=list)
    blocks: list[dict[int, AsyncBlock]] = field(default_factory=list)
    """By worker: the asynchronous blocks, by number."""
    captured: list[dict[tuple[int, int], dict[str, float]]] = field(default_factory=list)
    """The scalars that a delayed block reads when it is applied, by worker and by (block, iteration of its start)."""
    buffers: dict[tuple[int, int], list[Array]] = field(default_factory=dict)
    saved: dict[tuple[int, int], dict[int, Array]] = field(default_factory=dict)
    in_flight: dict[tuple[int, int], list[Array | None]] = field(default_factory=dict)
    contributions: dict[tuple[int, int], dict[int, Array | Encoded]] = field(default_factory=dict)
    """The inputs, by worker, of each exchange that only some workers have started so far."""


class PathRunner:
    """Runs `paths` as Interpreter runs a program. `residuals` are by (encoding id, parameter)."""

    def __init__(
        self,
        paths: Paths,
        parameters: Sequence[Parameter],
        workers: int,
        seed: int = 0,
        weights: Sequence[Array] | None = None,
        optimizer: OptimizerModel | None = None,
        arrivals: ArrivalModel | None = None,
    ) -> None:
        self.paths, self.parameters, self.workers, self.seed = paths, parameters, workers, seed
        self.optimizer = optimizer
        self.arrivals: ArrivalModel = arrivals or FixedDelay()
        self.post = Mailbox(workers, seed)
        self.iteration = 0
        self.bodies = assign([body.selector for body in paths.bodies], parameters)
        native = Program(tuple(Body(b.selector, (), _native(b.gradient)) for b in paths.bodies))
        self._native = Interpreter(native, parameters, workers, seed)
        self.residuals: dict[tuple[int, int], Residuals] = self._native.residuals
        self._stores = [self._started(p, None if weights is None else weights[p.index]) for p in parameters]

    @property
    def weights(self) -> list[list[Array]]:
        """Return the weights by worker and parameter."""
        return [[store.tensors[w]["weight"] for store in self._stores] for w in range(self.workers)]

    def states(self, worker: int, parameter: int) -> dict[str, float | Array]:
        """A worker's states of a parameter, by name."""
        store, body = self._stores[parameter], self._body(self.parameters[parameter])
        known: dict[str, float | Array] = {**store.tensors[worker], **store.numbers[worker]}
        return {state.name: known[state.name] for state in body.states}

    def iterate(self, grads: Sequence[Sequence[Array | None]]) -> list[list[Array | None]]:
        """Run one iteration.

        `grads[worker][parameter]` are the gradients of backward, None where a worker has none. Return the gradients
        that the user's optimizer sees, in the same shape.
        """
        made = self._native.iterate(grads)
        results = [_iteration(self, p, [g[p.index] for g in made]) for p in self.parameters]
        self.iteration += 1
        return [[result[w] for result in results] for w in range(self.workers)]

    def _body(self, parameter: Parameter) -> PathBody:
        number = self.bodies[parameter.index]
        return _NO_BODY if number is None else self.paths.bodies[number]

    def _started(self, parameter: Parameter, weight: Array | None) -> _Store:
        real, body = real_type(parameter), self._body(parameter)
        flat = np.zeros(parameter.elements, real) if weight is None else np.asarray(weight).ravel().astype(real)
        store = _Store(
            [{"weight": round_to(flat, parameter.dtype)} for _ in range(self.workers)],
            [],
        )
        for w in range(self.workers):
            numbers = {"workers": float(self.workers), "rank": float(w), "t": 0.0}
            for state in body.states:
                if state.shape == "number":
                    numbers[state.name] = cpu_scalar(state.initial, numbers)
                    continue
                shape = () if state.shape == "parameter_scalar" else (resized(parameter, state.extent).elements,)
                store.tensors[w][state.name] = np.zeros(shape, real)
            store.numbers.append(numbers)
            self._add_control(store, body, parameter, w)
            for fused_kernel in (body.fused_kernels[n] for n in body.start):
                size = resized(parameter, fused_kernel.extent).elements
                evaluator = _Evaluator(real, numbers, dict(store.tensors[w]), dtype=parameter.dtype, size=size)
                for name, value in self.stores(fused_kernel, evaluator, parameter):
                    shape = () if fused_kernel.writes_scalars else (size,)
                    store.tensors[w][name] = np.broadcast_to(np.asarray(value, real), shape).copy()
            store.tensors[w] = {name: v for name, v in store.tensors[w].items() if not name.startswith("saved.")}
        return store

    def stores(self, kernel: FusedKernel, evaluator: _Evaluator, parameter: Parameter) -> list[tuple[str, Any]]:
        """Return the names and values that a kernel stores, also if torch computes it."""
        if (call := kernel.matrix) is None:
            return evaluator.stores(kernel)
        from relaxc.compiler.reference.matrices import WorkerMatrices, run_function

        target, body = str(kernel.stores[0].target), self._body(parameter)
        if call.function in WHOLE:
            return [(target, float(parameter.sides[WHOLE.index(call.function)]))]
        arguments = [
            WorkerMatrices([evaluator.array(e)], body.extents.get(body.operands.get(name_of(e)), WHOLE), is_transposed)
            for e, is_transposed in map(untransposed, call.arguments)
        ]
        key = matrix_key(self.seed, self.iteration, call.random_id, parameter.index)
        return [(target, run_function(call.function, arguments, parameter, kernel.extent, 1, key)[0])]

    def _add_control(self, store: _Store, body: PathBody, parameter: Parameter, w: int) -> None:
        plan, scalars = body.control, store.numbers[w]
        control = Control(plan, scalars, self.workers, self.seed)
        before, total = elements_before(self.parameters)
        for predicate in plan:
            if predicate.how == "staggered":
                offset = stagger_offset(before[parameter.index], total, evaluate(predicate.value, scalars))
                control.start_staggered(predicate.block, offset)

        def start(block: int, round: int) -> AsyncRound:
            peers = possible_peers([t.exchange for t in _async_transfers(body, block)], self.workers, w)
            number = self.bodies[parameter.index] or 0
            return AsyncRound(w, number, parameter.index, block, round, self.iteration, peers)

        def is_sent(exchange: AsyncRound) -> bool:
            return all(
                self.post.is_complete(_summed(t), parameter.index, w, exchange.round, self.peers(exchange))
                for t in _async_transfers(body, exchange.block)
            )

        numbers = {p.block for p in plan if p.kind == "start"}
        blocks = {number: AsyncBlock(self.arrivals, partial(start, number), is_sent) for number in numbers}
        control.async_blocks = blocks
        store.controls.append(control)
        store.blocks.append(blocks)
        store.captured.append({})

    def peers(self, exchange: AsyncRound) -> Peers | None:
        return self.arrivals.peers(exchange) if exchange.neighbours else None


_NO_BODY = PathBody(None, None, (), (), (), (), (), (), ())


def _native(gradient: Exchange | None) -> tuple[Any, ...]:
    return () if gradient is None else (Assign("grad", gradient),)


@dataclass
class _Evaluator(Evaluator):
    dtype: str = "f32"
    size: int = 0

    def array(self, e: Expression) -> Array:
        match e:
            case Apply(function=function, arguments=(value,)) if function == STORED:
                return round_to(self.full(self.array(value)), self.dtype)
            case Apply(function=function, arguments=(new, old)) if function == FINITE:
                return keep_where_nonfinite(*np.broadcast_arrays(self.array(old), self.array(new)))
        return super().array(e)

    def full(self, value: float | Array) -> Array:
        return np.broadcast_to(np.asarray(value, self.real), (self.size,)).copy()

    def bind(self, fused_kernel: FusedKernel) -> None:
        for let in fused_kernel.lets:
            self.tensors = {**self.tensors, let.name: np.asarray(self.value(let.value), self.real)}

    def stores(self, fused_kernel: FusedKernel) -> list[tuple[str, float | Array]]:
        self.bind(fused_kernel)
        return [(str(store.target), self.value(store.value)) for store in fused_kernel.stores]


def _iteration(owner: PathRunner, parameter: Parameter, grads: Sequence[Array | None]) -> list[Array | None]:
    """Run all workers side by side, each until it has to wait for another."""
    runs = [_Run(owner, parameter, grad, w) for w, grad in enumerate(grads)]
    for run in runs:
        for block in run.store.blocks[run.w].values():
            if block.in_flight is not None and block.in_flight.work.since == owner.iteration:
                owner.arrivals.started(block.in_flight.work)
    going = {run.w: run.run() for run in runs}
    stuck = 0
    while going:
        for w, steps in list(going.items()):
            try:
                next(steps)
            except StopIteration:
                del going[w]
                stuck = 0
        stuck += 1
        assert stuck < MAX_IDLE_PASSES, "workers wait for one another"
    return [run.gradient for run in runs]


class _Run:
    """One iteration of one parameter on one worker."""

    def __init__(self, owner: PathRunner, parameter: Parameter, grad: Array | None, w: int) -> None:
        self.owner, self.parameter, self.body, self.w = owner, parameter, owner._body(parameter), w
        self.store = owner._stores[parameter.index]
        self.real = real_type(parameter)
        self.present = grad is not None
        self.store.tensors[w]["grad"] = np.zeros(parameter.elements, self.real) if grad is None else grad
        self.flow = self.store.controls[w].evaluate(owner.iteration)
        self.put_in: dict[int, Array | Encoded] = {}
        self.arrived: dict[int, Array] = {}
        self.gradient: Array | None = None

    def run(self) -> Iterator[None]:
        if not self.body.paths:
            self.step()
            self.gradient = self.grad()
            return
        path = next(p for p in self.body.paths if p.predicate_values == self.flow.predicate_values)
        self.numbers = _Numbers(self, path)
        for stage in ("start", "backward", "pre_step"):
            yield from self.stage(path, stage)
        self.gradient = self.grad()
        if path.steps:
            self.step()
        yield from self.stage(path, "post_step")
        self.store.tensors[self.w]["grad"] = np.full(self.parameter.elements, NOTHING, self.real)
        yield from self.stage(path, "end_of_step")
        self.commit(path)

    def grad(self) -> Array | None:
        return self.store.tensors[self.w]["grad"] if self.present else None

    def step(self) -> None:
        rule = self.owner.optimizer
        if rule is not None and self.present:
            memory = self.store.tensors[self.w]
            new = rule.step(self.w, self.parameter, memory["weight"], memory["grad"])
            memory["weight"] = round_to(np.asarray(new, self.real), self.parameter.dtype)

    def commit(self, path: PathPlan) -> None:
        last = {state: self.numbers[name] for state, name in path.states}
        for block, name, value in path.captures:
            started = self.store.captured[self.w].setdefault((block, self.owner.iteration), {})
            started[name] = self.numbers.of(value)
        self.store.numbers[self.w].update(last)

    # --- operations

    def stage(self, path: PathPlan, name: str) -> Iterator[None]:
        for operation in path.stage(name):
            match operation.kind:
                case "compute":
                    self.compute(self.body.fused_kernels[operation.number])
                case "start":
                    self.start(operation.number, self.body.transfers[operation.number])
                case "finish" if operation.delayed and self.body.transfers[operation.number].asynchronous:
                    yield from self.apply(operation.number, self.body.transfers[operation.number])
                case "finish":
                    yield from self.finish(operation, self.body.transfers[operation.number])

    def compute(self, fused_kernel: FusedKernel) -> None:
        evaluator = self.evaluator(fused_kernel)
        if fused_kernel.encodes is not None:
            assert fused_kernel.value is not None
            self.encode(fused_kernel, evaluator)
        stores = self.owner.stores(fused_kernel, evaluator, self.parameter)
        if fused_kernel.near is not None:
            self.check_near(fused_kernel, evaluator)
        for target, value in stores:
            self.put(self.body.operands[target], np.asarray(value, self.real))

    def encode(self, fused_kernel: FusedKernel, evaluator: _Evaluator) -> None:
        """Encode a value. The fused kernel may then read its decoded message, but the value itself must not depend on
        it."""
        assert fused_kernel.encodes is not None and fused_kernel.value is not None
        transfer = self.body.transfers[fused_kernel.encodes]
        tensors = evaluator.tensors
        for let in fused_kernel.lets:
            if "coded" not in _reads_through(fused_kernel, let.value):
                evaluator.tensors = {**evaluator.tensors, let.name: np.asarray(evaluator.value(let.value), self.real)}
        value: Array | Encoded = evaluator.full(evaluator.value(fused_kernel.value))
        evaluator.tensors = tensors
        if transfer.pre_encoded:
            exchange = transfer.exchange
            assert exchange.codec is not None and not isinstance(value, Encoded)
            moment = self.moment(transfer)
            keys = encoding_keys(self.owner.seed, moment, exchange.encoding_id, self.w, self.parameter)
            shared = shared_keys(self.owner.seed, moment, self.parameter)
            states = self.residuals(transfer).states[self.w] if exchange.codec.states else {}
            message = encode(exchange.codec, value, keys, states=states, shared=shared)
            value = Encoded(exchange.codec, value, message, states, shared=shared)
            evaluator.tensors = {**tensors, "coded": value.decoded()}
        self.put_in[fused_kernel.encodes] = value

    def moment(self, transfer: Transfer) -> int:
        """The iteration or round that random numbers belong to."""
        return self.flow.rounds[transfer.block] if transfer.asynchronous else self.owner.iteration

    def check_near(self, fused_kernel: FusedKernel, evaluator: _Evaluator) -> None:
        assert fused_kernel.near is not None and fused_kernel.decodes is not None
        put = self.put_in[fused_kernel.decodes]
        put = put.input if isinstance(put, Encoded) else put
        assert evaluator.full(evaluator.value(fused_kernel.near)).tobytes() == put.tobytes(), (
            "the decode reference differs from the value that was sent"
        )

    def start(self, number: int, transfer: Transfer) -> None:
        """Compute the exchange by its definition. Its result must not be read before it has completed."""
        key = (number, self.copy(transfer.block, transfer.copies))
        value = self.store.buffers[key][self.w] if transfer.sends_from == "buffer" else self.put_in[number]
        if transfer.asynchronous:
            self.owner.post.put(self.instance(transfer, [value] * self.owner.workers, None), self.w)
            return
        assert key not in self.store.in_flight, f"exchange buffer {key} is reused while its exchange is in flight"
        contributed = self.store.contributions.setdefault(key, {})
        contributed[self.w] = value
        if len(contributed) < self.owner.workers:
            return
        del self.store.contributions[key]
        values = [contributed[w] for w in range(self.owner.workers)]
        rows = None
        if transfer.exchange.topology is not None:
            round, seed = self.flow.rounds[transfer.block], self.owner.seed
            everyone = range(self.owner.workers)
            rows = [weights(transfer.exchange.topology, self.owner.workers, round, seed, w) for w in everyone]
        self.store.in_flight[key] = list(run_exchange(self.instance(transfer, values, rows)))

    def instance(self, transfer: Transfer, values: Sequence[Array | Encoded], rows: Any) -> ExchangeInstance:
        parameter = self.sent_of(transfer)
        return ExchangeInstance(
            _summed(transfer), values, self.residuals(transfer), parameter, self.owner.seed, self.moment(transfer),
            rows,
        )  # fmt: skip

    def sent_of(self, transfer: Transfer) -> Parameter:
        return resized(self.parameter, transfer.extent) if transfer.shape == "tensor" else scalar_of(self.parameter)

    def residuals(self, transfer: Transfer) -> Residuals:
        parameter = self.sent_of(transfer)
        key = (transfer.exchange.encoding_id, parameter.index)
        return self.owner.residuals.setdefault(key, Residuals.zeros(parameter, self.owner.workers))

    def finish(self, operation: OperationPlan, transfer: Transfer) -> Iterator[None]:
        block = transfer.after if operation.delayed else transfer.block
        key = (operation.number, self.copy(block, transfer.copies))
        while key not in self.store.in_flight:
            yield
        results = self.store.in_flight[key]
        result, results[self.w] = results[self.w], None
        assert result is not None, "a result is taken twice"
        if all(r is None for r in results):
            del self.store.in_flight[key]
        if transfer.receives_into == "buffer":
            self.store.buffers.setdefault(key, [result] * self.owner.workers)[self.w] = result
        else:
            self.arrived[operation.number] = result

    def apply(self, number: int, transfer: Transfer) -> Iterator[None]:
        applying = self.store.blocks[self.w][transfer.after].applying
        assert applying is not None and transfer.receives_into == "buffer"
        work, exchange, parameter = applying.work, _summed(transfer), self.parameter.index
        while not self.owner.post.is_complete(exchange, parameter, self.w, work.round, self.owner.peers(work)):
            yield
        peers, residuals = self.owner.peers(work), self.residuals(transfer)
        result = self.owner.post.receive(_summed(transfer), self.parameter, work, peers, residuals)
        self.store.buffers.setdefault((number, 0), [result] * self.owner.workers)[self.w] = result

    # --- memory

    def copy(self, block: int, copies: int) -> int:
        return self.flow.rounds[block] % copies

    def key(self, operand: Operand, late: bool) -> tuple[int, int]:
        """The exchange buffer or saved value that `operand` refers to."""
        number = operand.number
        if operand.kind == OperandKind.BUFFER:
            transfer = self.body.transfers[number]
            return number, self.copy(transfer.after if late else transfer.block, transfer.copies)
        saved = self.body.saved_values[number]
        if saved.after < 0:
            return number, 0
        return number, self.copy(saved.after if late else saved.block, saved.copies)

    def put(self, target: Operand, value: Array) -> None:
        w = self.w
        memory = self.store.tensors[w]
        full = np.broadcast_to(value, (resized(self.parameter, self.body.extents.get(target, WHOLE)).elements,)).copy()
        is_scalar = self.body.shapes[target] == Shape.PARAMETER_SCALAR
        if target in (WEIGHT, GRAD):
            memory[str(target)] = round_to(full, self.parameter.dtype)
            self.present = self.present or target == GRAD
        elif target.kind == OperandKind.BUFFER:
            held = value.reshape(1) if is_scalar else full  # a scalar is exchanged as an array of one element
            self.store.buffers.setdefault(self.key(target, False), [held] * self.owner.workers)[w] = held
        elif target.kind == OperandKind.SAVED:
            self.store.saved.setdefault(self.key(target, False), {})[w] = value if is_scalar else full
        else:
            memory[target.name] = keep_where_nonfinite(memory[target.name], value)

    def evaluator(self, fused_kernel: FusedKernel) -> _Evaluator:
        w = self.w
        tensors, numbers = dict(self.store.tensors[w]), {}
        lets = {let.name for let in fused_kernel.lets}
        for name in _names(fused_kernel) - lets - {"coded"}:
            operand = self.body.operands.get(name)
            if operand is not None and operand.is_temporary:
                memory: Mapping[Any, Any] = (
                    self.store.saved if operand.kind == OperandKind.SAVED else self.store.buffers
                )
                held = memory[self.key(operand, operand in fused_kernel.delayed_operands)][w]
                tensors[name] = held.reshape(()) if self.body.shapes[operand] == Shape.PARAMETER_SCALAR else held
            elif name == "own_coded":
                assert fused_kernel.decodes is not None
                sent = self.put_in[fused_kernel.decodes]
                assert isinstance(sent, Encoded)
                tensors[name] = sent.decoded()
            elif name == "arrived":
                assert fused_kernel.decodes is not None
                tensors[name] = self.arrived[fused_kernel.decodes]
            elif name.startswith("optimizer."):
                assert self.owner.optimizer is not None
                tensors[name] = self.owner.optimizer.state(w, self.parameter, name.removeprefix("optimizer."))
            elif name not in tensors:
                numbers[name] = self.numbers[name]
        size = resized(self.parameter, fused_kernel.extent).elements
        return _Evaluator(self.real, numbers, tensors, dtype=self.parameter.dtype, size=size)


def _async_transfers(body: PathBody, block: int) -> list[Transfer]:
    return [t for t in body.transfers if t.asynchronous and t.after == block]


def _summed(transfer: Transfer) -> Exchange:
    """The sum in place of a mean that is all-reduced, since a fused kernel divides it."""
    exchange = transfer.exchange
    reduced = exchange.kind == "mean" and exchange.codec is None
    return replace(exchange, kind="sum") if reduced else exchange


def _names(fused_kernel: FusedKernel) -> set[str]:
    return {name_of(p) for e in expressions(fused_kernel) for p in subexpressions(e) if isinstance(p, Read | Optimizer)}


def _reads_through(fused_kernel: FusedKernel, e: Expression) -> set[str]:
    """The names that `e` reads, also through the variables of the fused kernel."""
    lets = {let.name: let.value for let in fused_kernel.lets}
    found: set[str] = set()
    open_ = [p.name for p in subexpressions(e) if isinstance(p, Read)]
    while open_:
        name = open_.pop()
        found.add(name)
        if name in lets:
            open_ += [p.name for p in subexpressions(lets[name]) if isinstance(p, Read)]
    return found


class _Numbers(dict[str, float]):
    """The CPU scalars of one worker, each evaluated at its first use."""

    def __init__(self, run: _Run, path: PathPlan) -> None:
        super().__init__(run.store.numbers[run.w], t=float(run.owner.iteration))
        self.run, self.worker, self.made = run, run.w, dict(path.numbers)
        for number in run.flow.applied_rounds:
            predicate = predicates_of(run.body.control)[number]
            applying = run.store.blocks[run.w][predicate.block].applying if predicate.asynchronous else None
            started = run.owner.iteration - predicate.delay if applying is None else applying.work.since
            self.update(run.store.captured[run.w].pop((predicate.block, started), {}))

    def __missing__(self, name: str) -> float:
        if name in self.made:
            self[name] = self.of(self.made[name])
        elif name in self.run.body.self_weights:
            topology, block = self.run.body.self_weights[name]
            round, seed = self.run.flow.rounds[block], self.run.owner.seed
            self[name] = self_weight(from_plain(topology), self.run.owner.workers, round, seed, self.worker)
        else:
            assert self.run.owner.optimizer is not None, f"{name} is the optimizer's"
            asked = self.run.body.settings[name]
            self[name] = float(self.run.owner.optimizer.number(self.worker, self.run.parameter, asked))
        return self[name]

    def of(self, number: Number) -> float:
        return evaluate(number, self)
