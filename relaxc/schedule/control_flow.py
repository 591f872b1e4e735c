"""Control flow: which blocks of a program run in an iteration.

The host evaluates the predicates of a lockstep group (parameters with the same body, optimizer settings and stagger
offsets) before the iteration. Their values choose the path that all parameters of the group take.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Protocol

from relaxc.kinds import ControlKind
from relaxc.manifest import ControlPlan, predicates_of
from relaxc.protocol.random_numbers import geometric
from relaxc.protocol.scalar_expressions import evaluate

ASYNC = -1
"""The delay of an `after async` (compiler/ir/program.py)."""


class StartedRound(Protocol):
    @property
    def number(self) -> int:
        """Counts the exchanges of the block."""

    @property
    def rounds(self) -> Mapping[int, int]:
        """The rounds of the blocks that ran in the iteration that started the exchange."""


class AsyncBlock(Protocol):
    """The exchanges of an `after async`. At most one is in flight."""

    @property
    def applying(self) -> StartedRound | None:
        """The exchange whose result is applied in this iteration."""

    @property
    def is_idle(self) -> bool:
        """Whether a new exchange may start."""

    def poll_arrival(self, t: int, max_staleness: int) -> bool:
        """Whether a result is applied in iteration t. If `max_staleness` is not 0, wait for an exchange of that age."""

    def start_round(self, t: int, rounds: Mapping[int, int]) -> int:
        """Start an exchange in iteration t and return its number."""


@dataclass(frozen=True)
class DelayedEntry:
    """A delayed exchange that was started and not applied."""

    due: int
    """The iteration in which it is applied."""
    rounds: Mapping[int, int]
    """The rounds of the blocks that ran in the iteration that started it."""


@dataclass(frozen=True)
class IterationControl:
    """The control flow of iteration t."""

    t: int
    predicate_values: tuple[bool, ...]
    rounds: Mapping[int, int]
    """The round of each block that runs: how often it ran before. For an `after`, the round of the exchange that is
    applied."""
    applied_rounds: Mapping[int, Mapping[int, int]]
    """For each true predicate of an `after`, the rounds of the iteration that started the exchange."""


@dataclass
class BlockCounters:
    """The state of control flow between iterations, by the number of the block."""

    waited: dict[int, int] = field(default_factory=dict)
    """Iterations since an `every` ran."""
    reached: dict[int, int] = field(default_factory=dict)
    """How often an `every geometric` was reached."""
    runs: dict[int, int] = field(default_factory=dict)
    """How often a block ran."""
    queues: dict[int, list[DelayedEntry]] = field(default_factory=dict)
    """The delayed exchanges of an `after`, in the order in which they were started."""


class Control:
    """Evaluates the control flow of a lockstep group. ControlPlan explains the kinds of predicates.

    `states` holds the scalar states of the program. The caller updates them at the end of each iteration.
    """

    def __init__(self, plan: Sequence[ControlPlan], states: Mapping[str, float], workers: int, seed: int) -> None:
        self.plan, self.states, self.workers, self.seed = plan, states, workers, seed
        self.counts = BlockCounters()
        self.async_blocks: Mapping[int, AsyncBlock] = {}
        """The asynchronous blocks, by number."""
        self.starts_rounds = True
        """False while a plan ends: no `every` is due, and only the rounds in flight are applied."""

    def start_staggered(self, block: int, offset: int) -> None:
        """Set the stagger offset of an `every staggered`."""
        self.counts.waited[block] = offset

    def evaluate(self, t: int, defer_async: bool = False) -> IterationControl:
        """Evaluate iteration t. This advances counters and queues, so it is called once for each iteration, in order.

        With `defer_async`, asynchronous blocks neither start nor apply anything until `apply_arrivals` is called.
        """
        evaluation = _ControlEvaluation(self, t, defer_async)
        for step in self.plan:
            evaluation.evaluate(step)
        return evaluation.result()

    def apply_arrivals(self, flow: IterationControl) -> IterationControl:
        """Evaluate the asynchronous blocks of an iteration that `evaluate(t, defer_async=True)` has evaluated."""
        evaluation = _ControlEvaluation(self, flow.t, False)
        evaluation.rounds, evaluation.applied_rounds = dict(flow.rounds), dict(flow.applied_rounds)
        for step, value in zip(predicates_of(self.plan), flow.predicate_values, strict=True):
            if step.delay == ASYNC:
                evaluation.evaluate(step)
            else:
                evaluation.blocks.append(step.block)
                evaluation.values.append(value)
        return evaluation.result()


class _ControlEvaluation:
    """One evaluation of all predicates, from the first to the last."""

    def __init__(self, control: Control, t: int, defer_async: bool) -> None:
        self._control, self._counts, self._t, self._defers_async = control, control.counts, t, defer_async
        self._scalars = {**control.states, "t": float(t), "workers": float(control.workers)}
        self.values: list[bool] = []
        self.blocks: list[int] = []
        """The block of each predicate."""
        self.rounds: dict[int, int] = {0: t}
        self.applied_rounds: dict[int, Mapping[int, int]] = {}

    def result(self) -> IterationControl:
        return IterationControl(self._t, tuple(self.values), self.rounds, self.applied_rounds)

    def evaluate(self, step: ControlPlan) -> None:
        parent_runs = step.parent < 0 or self.values[step.parent]
        if step.kind == ControlKind.SET:
            if parent_runs:
                self._set(step.name, evaluate(step.value, self._scalars))
            return
        self.blocks.append(step.block)
        match step.kind:
            case ControlKind.APPLY | ControlKind.START if step.delay == ASYNC and self._defers_async:
                self.values.append(False)
            case ControlKind.APPLY if step.delay == ASYNC:
                self.values.append(self._applies_async(step))
            case ControlKind.APPLY:
                self.values.append(self._applies_delayed(step, starts=parent_runs))
            case ControlKind.START:
                self.values.append(parent_runs and self._starts_async(step))
            case _:
                self.values.append(parent_runs and self._runs(step))

    def _set(self, name: str, value: float) -> None:
        if name in self._control.states:
            set_finite(self._scalars, name, value)
        else:  # a `let`
            self._scalars[name] = value

    def _runs(self, step: ControlPlan) -> bool:
        round = self._counts.runs.get(step.block, 0)
        if not (self._is_due(step) if step.kind == ControlKind.EVERY else self._is_in_phase_block(step)):
            return False
        self.rounds[step.block] = round
        self._counts.runs[step.block] = round + 1
        return True

    def _is_in_phase_block(self, phase_block: ControlPlan) -> bool:
        round = self._parent_round(phase_block)
        return phase_block.first <= round and (phase_block.end is None or round < phase_block.end)

    def _parent_round(self, step: ControlPlan) -> int:
        return self.rounds[0 if step.parent < 0 else self.blocks[step.parent]]

    def _is_due(self, every: ControlPlan) -> bool:
        period = evaluate(every.value, self._scalars)
        if not self._control.starts_rounds:
            return False
        if every.how == "geometric":
            reached = self._counts.reached.get(every.block, 0)
            self._counts.reached[every.block] = reached + 1
            return geometric(self._control.seed, every.block, reached, period)
        waited = self._counts.waited.get(every.block, 0) + 1
        is_due = waited >= period
        self._counts.waited[every.block] = 0 if is_due else waited
        return is_due

    def _applies_delayed(self, after: ControlPlan, starts: bool) -> bool:
        queue = self._counts.queues.setdefault(after.block, [])
        if starts:
            queue.append(DelayedEntry(self._t + after.delay, {**self.rounds, after.block: self._parent_round(after)}))
        if not queue or queue[0].due > self._t:
            return False
        entry = queue.pop(0)
        self.rounds[after.block] = entry.rounds[after.block]
        self.applied_rounds[len(self.values)] = entry.rounds
        return True

    def _applies_async(self, after: ControlPlan) -> bool:
        block = self._control.async_blocks[after.block]
        if not block.poll_arrival(self._t, after.max_staleness):
            return False
        assert block.applying is not None
        self.rounds[after.block] = block.applying.number
        self.applied_rounds[len(self.values)] = block.applying.rounds
        return True

    def _starts_async(self, after: ControlPlan) -> bool:
        block = self._control.async_blocks[after.block]
        if not block.is_idle:
            return False
        self.rounds[after.block] = block.start_round(self._t, self.rounds)
        return True


def set_finite(scalars: dict[str, float], name: str, value: float) -> None:
    """Set a state, which keeps its old value where the new one is not finite."""
    if math.isfinite(value):
        scalars[name] = value


class LazyScalars(dict[str, float]):
    """The scalars of a path. Each is evaluated when it is first read.

    A scalar that depends on the learning rate must not be read before optimizer.step(), since a scheduler may change it
    until then. `read` is called for a name that is in neither `definitions` nor `inputs`.
    """

    def __init__(
        self, definitions: Sequence[tuple[str, Any]], inputs: Mapping[str, float],
        read: Callable[[str], float] | None = None,
    ) -> None:  # fmt: skip
        super().__init__()
        self._definitions, self._inputs, self._read = dict(definitions), inputs, read

    def __missing__(self, name: str) -> float:
        if name in self._definitions:
            self[name] = evaluate(self._definitions[name], self)
        else:
            self[name] = self._inputs[name] if self._read is None or name in self._inputs else self._read(name)
        return self[name]
