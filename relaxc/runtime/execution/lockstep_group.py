"""Parameters that take the same path in every iteration.

They share a body, an optimizer group whose settings the body reads, and a staggered offset. So the predicates of the
body and its host scalars are evaluated once for all of them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from relaxc.manifest import FusedKernelPlan, PathPlan, ProgramPlan
from relaxc.protocol.scalar_expressions import evaluate
from relaxc.runtime.asynchronous.async_exchange import AsyncExchange
from relaxc.runtime.exchange.kernel_calls import BoundBucket, BufferVersions
from relaxc.runtime.execution.predicates import applying_predicates, arrivals_can_wait_for_step
from relaxc.schedule.control_flow import ASYNC, Control, IterationControl, LazyScalars, set_finite
from relaxc.schedule.peers import PeerSchedule, SelfWeights


@dataclass(frozen=True)
class Worker:
    rank: int
    workers: int
    seed: int


@dataclass(frozen=True)
class Settings:
    """Reads `lr` and `optimizer.NAME` from one parameter group of the user's optimizer."""

    optimizer: Any
    group: int

    def read(self, name: str) -> float:
        return float(self.optimizer.param_groups[self.group][name.removeprefix("optimizer.")])


SelfWeight = Callable[[str, Mapping[int, int]], float]
"""Returns this worker's self weight by its name, self_weight.N, and the rounds of the blocks."""


class Inputs(Mapping[str, float]):
    """The scalars that the expressions of a path may read. Settings and self weights are read when they are needed."""

    def __init__(
        self, scalars: Mapping[str, float], settings: Settings | None, self_weight: SelfWeight, flow: IterationControl
    ) -> None:
        self._scalars, self._settings, self._self_weight, self._flow = scalars, settings, self_weight, flow

    def __getitem__(self, name: str) -> float:
        if name in self._scalars:
            return self._scalars[name]
        if name.startswith("self_weight."):
            return self._self_weight(name, self._flow.rounds)
        if self._settings is None:
            raise KeyError(name)
        return self._settings.read(name)

    def __iter__(self) -> Iterator[str]:
        return iter(self._scalars)

    def __len__(self) -> int:
        return len(self._scalars)


def starts_exchange(program: ProgramPlan, path: PathPlan) -> bool:
    """Whether a path starts a synchronous exchange."""
    started = (o.number for operations in path.stages.values() for o in operations if o.kind == "start")
    return any(not program.transfers[number].asynchronous for number in started)


def _waits_for_all(program: ProgramPlan, path: PathPlan) -> bool:
    """Whether a path has a synchronous mean or sum over all workers."""
    finished = (o.number for operations in path.stages.values() for o in operations if o.kind == "finish")
    transfers = [program.transfers[number] for number in finished]
    return any(not t.asynchronous and t.exchange.topology is None for t in transfers)


class LockstepGroup:
    """`buckets` are the group's buckets, and `peer_schedules` the peers of each transfer. `t` counts iterations.

    `scalars` are the states of the program that are host scalars. During an iteration `flow` has the predicates and
    rounds, `path` the operations, and `values` the host scalars that the path computes.
    """

    def __init__(
        self, program: ProgramPlan, buckets: Sequence[BoundBucket], settings: Settings | None, worker: Worker
    ) -> None:
        self.program, self.buckets, self.settings, self.worker = program, tuple(buckets), settings, worker
        self.t = 0
        self.scalars: dict[str, float] = {}
        self.captured_scalars: dict[tuple[int, int], dict[str, float]] = {}
        """By block of an `after` and iteration of its start: the scalars that the block reads when it is applied."""
        self.peer_schedules = [
            PeerSchedule(t.exchange, worker.workers, worker.rank, worker.seed) for t in program.transfers
        ]
        self._self_weights = SelfWeights(program.self_weights, worker.workers, worker.rank, worker.seed)
        self._paths = {path.predicate_values: path for path in program.paths}
        self._collective_paths = {path.predicate_values for path in program.paths if _waits_for_all(program, path)}
        self._predicates = [c for c in program.control if c.kind != "set"]
        self._applying = applying_predicates(program)
        self._applies_before_step = arrivals_can_wait_for_step(program)
        self.control = Control(program.control, self.scalars, worker.workers, worker.seed)
        self.async_exchanges: Mapping[int, AsyncExchange] = {}
        """The exchange of each `after async` block."""
        for state in program.states:
            if state.shape == "number":
                self.scalars[state.name] = evaluate(state.initial, self._fixed_scalars)

    def set_async_exchanges(self, exchanges: Mapping[int, AsyncExchange]) -> None:
        self.async_exchanges = self.control.async_blocks = exchanges

    @property
    def _fixed_scalars(self) -> dict[str, float]:
        """Scalars that don't change during an iteration."""
        worker = self.worker
        return {**self.scalars, "t": float(self.t), "workers": float(worker.workers), "rank": float(worker.rank)}

    def _self_weight(self, name: str, rounds: Mapping[int, int]) -> float:
        topology, block = self.program.self_weights[int(name.removeprefix("self_weight."))]
        if block not in self.async_exchanges:
            return self._self_weights(name, rounds)
        transfer = next(n for n, t in enumerate(self.program.transfers) if t.exchange.topology == topology)
        return self.async_exchanges[block].self_weight(transfer, self.worker.rank)

    # --- one iteration

    def before_first_iteration(self) -> None:
        """Prepare the kernels that initialize the states: they may read fixed scalars only."""
        self.flow = IterationControl(0, (), {0: 0}, {})
        self.values = LazyScalars((), Inputs(self._fixed_scalars, None, self._self_weight, self.flow))

    def choose_path(self) -> None:
        """Evaluate the predicates of iteration `t`. If asynchronous exchanges make no difference before the optimizer's
        step, `apply_arrivals` decides about them, so that more of them have completed."""
        self._set_path(self.control.evaluate(self.t, defer_async=self._applies_before_step))

    def apply_arrivals(self) -> None:
        if self._applies_before_step:
            self._set_path(self.control.apply_arrivals(self.flow))

    def _set_path(self, flow: IterationControl) -> None:
        self.flow = flow
        self.path: PathPlan = self._paths[flow.predicate_values]
        captured = {name: value for scalars in self._pop_captured() for name, value in scalars.items()}
        self._set_values(captured)

    def _set_values(self, captured: Mapping[str, float]) -> None:
        inputs = Inputs({**self._fixed_scalars, **captured}, self.settings, self._self_weight, self.flow)
        self.values = LazyScalars(self.path.numbers, inputs)

    def _pop_captured(self) -> Iterator[dict[str, float]]:
        """The scalars that were captured when the exchanges started that are applied in this iteration."""
        for number in self.flow.applied_rounds:
            predicate = self._predicates[number]
            asynchronous = predicate.delay == ASYNC
            started = self.async_exchanges[predicate.block].applied_from if asynchronous else self.t - predicate.delay
            yield self.captured_scalars.pop((predicate.block, started), {})

    def freeze_hyperparameters(self) -> None:
        """Read all settings that the path needs: a scheduler may change the learning rate before the iteration ends."""
        expressions = [value for _, value in self.path.numbers] + [value for _, _, value in self.path.captures]
        for operations in self.path.stages.values():
            fused_kernels = (self.program.fused_kernels[o.number] for o in operations if o.kind == "compute")
            expressions += [number for fused_kernel in fused_kernels for number in fused_kernel.numbers]
        for expression in expressions:
            evaluate(expression, self.values)

    def commit(self) -> None:
        """End the iteration: store the scalars that later iterations read."""
        for block, name, value in self.path.captures:
            self.captured_scalars.setdefault((block, self.t), {})[name] = evaluate(value, self.values)
        self._store_states()
        for exchange in self.async_exchanges.values():
            exchange.on_stage_done("commit", self.path)
            exchange.applied(self.t)
        self.t += 1

    def _store_states(self) -> None:
        for state, name in self.path.states:
            set_finite(self.scalars, state, self.values[name])

    def skip_iteration(self) -> bool:
        """Advance the counters by an iteration. Return whether it would have started a synchronous exchange."""
        flow = self.control.evaluate(self.t, defer_async=True)
        self.t += 1
        return starts_exchange(self.program, self._paths[flow.predicate_values])

    # --- an asynchronous exchange that is applied between two iterations

    def start_async_apply(self, exchange: AsyncExchange) -> None:
        assert exchange.applying is not None
        self.path = next(path for path in self.program.async_applies if self._applied_block(path) == exchange.block)
        rounds = {0: self.t, exchange.block: exchange.applying.number}
        applying = {self.path.predicate_values.index(True): exchange.applying.rounds}
        self.flow = IterationControl(self.t, self.path.predicate_values, rounds, applying)
        self._set_values(self.captured_scalars.pop((exchange.block, exchange.applying.t), {}))

    def _applied_block(self, path: PathPlan) -> int:
        return self._predicates[path.predicate_values.index(True)].block

    def commit_async_apply(self) -> None:
        self._store_states()
        for exchange in self.async_exchanges.values():
            exchange.applied(self.t, "flush")

    # --- what the executor asks for

    def stage(self, name: str) -> tuple[Any, ...]:
        """The operations of a stage."""
        return self.path.stages.get(name, ())

    def applies_collective(self, number: int) -> bool:
        """Whether fused kernel `number` changes weights, gradients or states, in an iteration that uses a mean or sum
        over all workers."""
        writes = self.program.fused_kernels[number].writes
        changes = any(not name.startswith(("saved.", "buffer.")) for name in writes)
        return changes and self.path.predicate_values in self._collective_paths

    def scalars_of(self, fused_kernel: FusedKernelPlan) -> list[float]:
        """The host scalars that a fused kernel takes."""
        return [evaluate(number, self.values) for number in fused_kernel.numbers]

    def buffer_versions(self, names: Sequence[str], delayed: Sequence[str]) -> BufferVersions:
        """For the buffers among `names` that exist several times, the one to use."""
        return {name: self.buffer_version(name, name in delayed) for name in names if self._version_count(name) > 1}

    def buffer_version(self, name: str, delayed: bool) -> int:
        """A saved value or an exchange buffer exists several times if several exchanges may be in flight.

        `delayed`: the buffer belongs to the exchange that is applied in this iteration, not to the one that starts.
        """
        count = self._version_count(name)
        if count == 1:
            return 0
        predicate = self._applying.get(name, -1)
        rounds = self.flow.applied_rounds[predicate] if delayed else self.flow.rounds
        return rounds.get(self._block_of(name, predicate), 0) % count

    def _block_of(self, name: str, predicate: int) -> int:
        kind, _, number = name.partition(".")
        if kind == "buffer":
            return self.program.transfers[int(number)].block
        parent = self._predicates[predicate].parent if predicate >= 0 else -1
        return self._predicates[parent].block if parent >= 0 else 0

    def _version_count(self, name: str) -> int:
        kind, _, number = name.partition(".")
        if not number.isdigit() or kind not in ("saved", "buffer"):
            return 1
        return (self.program.saved_values if kind == "saved" else self.program.transfers)[int(number)].copies
