"""What a worker keeps of a plan when the members of the run change: residuals, states of programs, and counters.

The engines are made anew for the new members. Exchanges in flight are dropped on all workers, with the values that were
saved for their results.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace

import torch

from relaxc.manifest import ProgramPlan
from relaxc.runtime.attach_results import Connection
from relaxc.runtime.execution.iteration_state import IterationState
from relaxc.runtime.execution.lockstep_group import LockstepGroup, starts_exchange
from relaxc.runtime.execution.snapshot import GroupSnapshot, flatten, restore, take_snapshot
from relaxc.runtime.model.parameters import ModelParameters
from relaxc.runtime.state.program_state import RESIDUAL_KINDS, control_prefix, entries

IN_FLIGHT = ("saved", "buffer")
"""The kinds of program memory that only exchanges in flight need."""
DELAYED = ("queue/", "captured/")
"""The host scalars and counters of delayed exchanges."""

Control = dict[str, dict[str, float]]
"""By lockstep group, its host scalars and counters."""


@dataclass(frozen=True)
class CarriedState:
    """Keys are those of a checkpoint, without the rank. Residuals have no loss scale."""

    tensors: dict[str, torch.Tensor] = field(default_factory=dict)
    owned: dict[str, tuple[int, torch.Tensor]] = field(default_factory=dict)
    """The residuals of the means that this worker encodes, and the first element of the parameter that each has."""
    control: Control = field(default_factory=dict)
    backwards: int = 0
    """How many backward passes have exchanged gradients since the run began."""
    has_lost_a_round: bool = False
    """Whether a delayed exchange was dropped that had changed states when it started. They are then no longer equal on
    all workers, although the plan needs that."""

    def without_residuals(self) -> dict[str, torch.Tensor]:
        """The tensors that another worker can take over. Residuals are compression errors of this worker's messages."""
        return {key: t for key, t in self.tensors.items() if key.partition("/")[0] not in {"residual", *RESIDUAL_KINDS}}


def collect(parameters: ModelParameters, connection: Connection) -> CarriedState:
    """Called when the engines have stopped. Tensors may share the memory of the old buffers."""
    engine = connection.gradients.engine
    state = CarriedState(backwards=engine.iterations)
    for parameter, residuals in zip(parameters.parameters, connection.gradients.residuals, strict=True):
        if residuals.worker is not None:
            state.tensors[f"residual/{parameter.name}"] = residuals.worker / engine.scale
        if residuals.owner is not None:
            state.owned[f"owner/{parameter.name}"] = residuals.first, residuals.owner / engine.scale
    if connection.programs is None:
        return state
    for entry in entries(connection.programs):
        if entry.of_owner:
            state.owned[entry.key] = entry.first, entry.view
        elif entry.key.partition("/")[0] not in IN_FLIGHT:
            state.tensors[entry.key] = entry.view
    for iteration in connection.programs.iteration_states:
        state.control.update(_control(iteration))
    return replace(state, has_lost_a_round=any(map(_has_lost_a_round, connection.programs.iteration_states)))


def _has_lost_a_round(iteration: IterationState) -> bool:
    """Whether an exchange that has already changed states was in flight.

    An exchange leaves its queue at the start of the iteration that applies it, so the earlier queues count, too.
    """
    return any(
        changes_states_at_start(group.program)
        and any([*before.counters.queues.values(), *group.control.counts.queues.values()])
        for group, before in _before_iteration(iteration)
    )


def _before_iteration(iteration: IterationState) -> Iterator[tuple[LockstepGroup, GroupSnapshot]]:
    """Each group with its snapshot from before the iteration that was interrupted."""
    for number, group in enumerate(iteration.lockstep_groups):
        started = number < len(iteration.saved) and iteration.saved[number].t == group.t
        yield group, iteration.saved[number] if started else take_snapshot(group)


def changes_states_at_start(program: ProgramPlan) -> bool:
    """Whether a program changes states when it starts a mean or sum over all workers, and not only by the result."""
    if any(transfer.exchange.topology is not None for transfer in program.transfers):
        return False
    states = {state.name for state in program.states}
    starting = (path for path in program.paths if starts_exchange(program, path))
    operations = (o for path in starting for stage in path.stages.values() for o in stage if o.kind == "compute")
    kernels = (program.fused_kernels[o.number] for o in operations)
    return any(not kernel.delayed_operands and not states.isdisjoint(kernel.writes) for kernel in kernels)


def _control(iteration: IterationState) -> Iterator[tuple[str, dict[str, float]]]:
    """The scalars and counters from before the iteration that was interrupted, which starts again."""
    for group, before in _before_iteration(iteration):
        scalars = flatten(before)
        for block, exchange in group.async_exchanges.items():
            scalars[f"runs/{block}"] = float(exchange.next_round)
        yield control_prefix(group), {key: value for key, value in scalars.items() if not key.startswith(DELAYED)}


def restore_state(parameters: ModelParameters, connection: Connection, state: CarriedState) -> None:
    """Put a state into the new engines, before they start. An owner keeps the residuals of what it still owns."""
    connection.gradients.engine.restore(state.backwards, [])
    with torch.no_grad():
        for parameter, residuals in zip(parameters.parameters, connection.gradients.residuals, strict=True):
            _copy(state.tensors.get(f"residual/{parameter.name}"), residuals.worker)
            if residuals.owner is not None:
                _copy_owned(state.owned.get(f"owner/{parameter.name}"), residuals.first, residuals.owner)
        if connection.programs is None:
            return
        for entry in entries(connection.programs):
            if entry.of_owner:
                _copy_owned(state.owned.get(entry.key), entry.first, entry.view)
            else:
                _copy(state.tensors.get(entry.key), entry.view)
    for group in connection.programs.lockstep_groups if state.control else ():
        scalars = state.control.get(control_prefix(group))
        if scalars is None:  # its staggered offset, which depends on the number of workers, has divided a group
            group.t = int(next(iter(state.control.values()))["t"])
            continue
        restore(group, scalars)
        for block, exchange in group.async_exchanges.items():
            exchange.next_round = group.control.counts.runs.get(block, 0)


def skip_iterations(groups: Sequence[LockstepGroup], count: int) -> bool:
    """Skip `count` iterations. If one of them starts a synchronous exchange, skip none and return False."""
    snapshots = [flatten(take_snapshot(group)) for group in groups]
    if not any(group.skip_iteration() for _ in range(count) for group in groups):
        return True
    for group, snapshot in zip(groups, snapshots, strict=True):
        restore(group, snapshot)
    return False


def _copy(old: torch.Tensor | None, new: torch.Tensor | None) -> None:
    if old is not None and new is not None and old.numel() == new.numel():
        new.copy_(old)


def _copy_owned(old: tuple[int, torch.Tensor] | None, first: int, new: torch.Tensor) -> None:
    if old is None:
        return
    old_first, values = old
    start, end = max(first, old_first), min(first + new.numel(), old_first + values.numel())
    if end > start:
        new[start - first : end - first].copy_(values[start - old_first : end - old_first])
