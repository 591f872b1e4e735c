"""The state that a worker keeps when the members or the plan of a run change: residuals, states of programs, counters.

`CarriedState` serves a change of the members, and `Unsent` a change of the plan. The engines are made anew for the new
members. Exchanges in flight are dropped on all workers, with the values that were saved for their results. The updates
of these exchanges count as unsent, so the next round sends them again.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, field, replace
from itertools import product
from typing import Any

import torch

from relaxc.build import native
from relaxc.kinds import OperationKind
from relaxc.manifest import Operand, ProgramPlan
from relaxc.protocol.parameters import Parameter
from relaxc.training.attach_results import Connection, ScheduledPlan
from relaxc.training.comm.collectives import checksum
from relaxc.training.comm.process_groups import ProcessGroups
from relaxc.training.exchange import buffers
from relaxc.training.exchange.buffers import real_type
from relaxc.training.execution.lockstep_group import LockstepGroup, flatten, restore, take_snapshot
from relaxc.training.execution.optimizer_programs import OptimizerPrograms
from relaxc.training.state.checkpoint import OWN, control_prefix, copy_into_weights, flat_weights
from relaxc.training.state.entries import KINDS, Entry, Key, entries, replicated_values
from relaxc.training.state.in_optimizer import Saved

IN_FLIGHT = ("saved", "buffer")
"""The kinds of entries that only exchanges in flight need."""
DELAYED = ("/queue/", "/captured/")
"""The parts of the keys of host scalars and counters that belong to delayed exchanges."""

LEADER_TAG = 18
"""No other message of the group `control` has this tag."""
Owed = dict[int, torch.Tensor]
"""By the number of a parameter, a flat tensor in host memory, in the memory order of the parameter."""


@dataclass(frozen=True)
class CarriedState:
    """The plan's state without the exchanges in flight, and the facts by which the members choose a donor."""

    values: dict[str, Any] = field(default_factory=dict)
    """This worker's values as in a `state_dict()` (checkpoint.py), by the stems of their keys."""
    owned_from: dict[str, int] = field(default_factory=dict)
    """For each residual that this worker keeps as an owner, the position of its first element in the parameter."""
    backwards: int = 0
    """How many backward passes have exchanged gradients since the run began."""
    has_lost_a_round: bool = False
    """Whether a dropped round has left states that differ between the workers. For example, ranks 0 and 1 start a
    round by adding their own updates, 3 and 5, to a state. The round's result would replace both by the mean, 4, but
    it never arrives. So rank 1 takes over the whole state of rank 0."""
    checksum: int = 0
    is_finite: bool = True
    is_outvoted: bool = False
    """`MemberStatus` (handover.py) explains these three fields."""
    is_loaded: bool = False
    """Whether the state comes from a checkpoint, and this worker has not trained in the run."""

    def without(self, kinds: Collection[str]) -> dict[str, Any]:
        return {key: value for key, value in self.values.items() if Key(key).kind not in kinds}

    def values_for(self, connection: Connection) -> dict[str, Any]:
        """Return the values for `load_values` in a new view. An owner keeps the residuals that it still owns."""
        owned = (entry for entry in entries(connection) if entry.key in self.owned_from and entry.key in self.values)
        return self.values | {entry.key: self._still_owned(entry) for entry in owned}

    def _still_owned(self, entry: Entry) -> torch.Tensor:
        values, first = self.values[entry.key], self.owned_from[entry.key]
        whole = torch.nn.functional.pad(values, (first, entry.parameter.elements - first - values.numel()))
        return whole[entry.first : entry.first + entry.elements].clone()


def collect(scheduled: ScheduledPlan, connection: Connection) -> CarriedState:
    """Return the state of a connection that is never used again, in host memory. Its engines must have stopped.

    Tensors may share the memory of the old buffers.
    """
    of_replicated = int(checksum(list(replicated_values(scheduled, connection).values())))
    if any(bucket.memory.on_demand for bucket in connection.buckets):
        _free_device(connection)
    kept = [entry for entry in entries(connection) if entry.buffer.kind not in IN_FLIGHT]
    values = {entry.key: entry.unscaled() for entry in kept} | dict(_control(connection.programs.per_optimizer))
    owned_from = {entry.key: entry.first for entry in kept if entry.buffer.kind == "owner"}
    state = CarriedState(values, owned_from, connection.reducer.iterations, checksum=of_replicated)
    return _drop_rounds(state, scheduled)


def _free_device(connection: Connection) -> None:
    """Make room for the buffers of the next connection, since a device may be too small for both."""
    connection.gradient_transfers.release_messages()
    connection.programs.transfers.release_messages()
    for bucket in connection.buckets:
        for buffer in bucket.memory.named():
            if buffer.temporary is None:
                buffers.move_to_host(buffer.flat.tensor)
            elif not bucket.bucket.holds_gradients or bucket.program.transfers[0].delay:  # else `.grad` may be a view
                buffers.release(buffer.flat.tensor)


def carry_saved(saved: Saved, scheduled: ScheduledPlan) -> CarriedState | None:
    """Convert the entry of an optimizer into the state that its worker would have after a change of the members.

    The model gets the worker's own weights. Return None if the entry has no state for this plan and these weights.
    """
    of_weights = int(checksum(scheduled.parameters.local))
    if saved["plan"] != scheduled.manifest.hash or saved.get("checksum") != of_weights:
        return None
    values = saved["state"]["values"]
    own_weights = {key.removeprefix(OWN): value for key, value in values.items() if key.startswith(OWN)}
    copy_into_weights({**saved["weights"], **own_weights}, scheduled.parameters)
    kept = {key: value for key, value in values.items() if Key(key).kind in {*KINDS, "control"} - {*IN_FLIGHT, "owner"}}
    state = CarriedState(kept, backwards=saved["state"]["iterations"], checksum=of_weights, is_loaded=True)
    return _drop_rounds(state, scheduled)


def _drop_rounds(state: CarriedState, scheduled: ScheduledPlan) -> CarriedState:
    """Undo the start of the rounds that were in flight.

    A state that starts as the weights is reset to the result. Any other state that the start has changed can't be
    restored, and sets `has_lost_a_round`. For example, in `relax updates` with a delay:

        Rank 0 has the result 10, `start` 10 and `weight` 7. It sends `start - weight` = 3, and sets `start` to 7.
        Rank 1 leaves, so the round is dropped. Rank 0 resets `start` to 10.
        Rank 0 trains on until `weight` is 5. Its next round sends 5, which includes the 3 that were dropped.
    """
    bodies = {p.name: body for p, body in zip(scheduled.parameters.parameters, scheduled.schedule.bodies, strict=True)}
    delayed = {key for key in state.values if Key(key).kind == "control" and any(part in key for part in DELAYED)}
    values, has_lost_a_round = {key: value for key, value in state.values.items() if key not in delayed}, False
    for number in {bodies.get(Key(key).parameter, 0) for key in delayed if DELAYED[0] in key}:
        body = scheduled.manifest.bodies[number]
        changed = set() if body.program is None else states_changed_at_start(body.program)
        result = body.result
        if result is None or result.is_lead or not changed <= {*result.copies} - {result.state}:
            has_lost_a_round |= bool(changed)
            continue
        for parameter, of_parameter in bodies.items():
            if of_parameter == number and (common := f"state/{result.state}/{parameter}") in values:
                values |= {f"state/{name}/{parameter}": values[common] for name in changed}
    return replace(state, values=values, has_lost_a_round=has_lost_a_round)


def states_changed_at_start(program: ProgramPlan) -> set[str]:
    """Return the states that a program changes when it starts a mean or sum, before the mean or sum has arrived."""
    if any(transfer.exchange.topology is not None for transfer in program.transfers):
        return set()
    starting = (path for path in program.paths if program.starts_exchange(path))
    operations = (operation for path in starting for stage in path.stages.values() for operation in stage)
    kernels = (program.fused_kernels[o.number] for o in operations if o.kind == OperationKind.COMPUTE)
    written = {operand for kernel in kernels if not kernel.delayed_operands for operand in kernel.writes}
    return {state.name for state in program.states if Operand.state(state.name) in written}


def _control(per_optimizer: Sequence[OptimizerPrograms]) -> Iterator[tuple[str, float]]:
    """Yield the scalars and counters from before the iteration that was interrupted, which starts again.

    The rounds that this iteration has started are in flight too.
    """
    for programs in per_optimizer:
        for number, group in enumerate(programs.lockstep_groups):
            scalars = flatten(take_snapshot(group))
            if number < len(programs.snapshots) and programs.snapshots[number].t == group.t:
                scalars = flatten(programs.snapshots[number]) | {k: v for k, v in scalars.items() if "queue/" in k}
            scalars |= {f"runs/{block}": float(each.next_round) for block, each in group.async_exchanges.items()}
            yield from ((control_prefix(group) + key, value) for key, value in scalars.items())


def skip_iterations(groups: Sequence[LockstepGroup], count: int) -> bool:
    """Skip `count` iterations. If one of them starts a synchronous exchange, skip none and return False."""
    snapshots = [flatten(take_snapshot(group)) for group in groups]
    if not any(group.skip_iteration() for _ in range(count) for group in groups):
        return True
    for group, snapshot in zip(groups, snapshots, strict=True):
        restore(group, snapshot)
    return False


class Unsent:
    """Carries unsent values from one plan to the next. It assumes that a plan's update is the change of `weight`.

    The old plan applies its rounds in flight, and the new plan starts from the result. Each worker then has unsent
    values, which it *owes*: their mean over the workers must still reach the result. For example, two workers leave
    `late_updates`:

                                rank 0    rank 1
        the result              1.0       1.0       The states of the new plan start from this value.
        the own weights         1.3       0.9       They stay, so the new plan sends 0.3 and -0.1.
        the worker's residual   0.02      -0.01
        the owner's residual    0.03      none      It belongs to the mean, so it counts once for each of the 2 workers.
        the new residual        0.08      -0.01

    Gradients are owed in the same way: the residuals, and the delayed means that no step has applied. If the new plan
    sends updates, these gradients are added to the worker's next gradient. Other states that both plans have, such as
    an outer momentum, keep their values.
    """

    def __init__(self) -> None:
        self._own_weights: Owed = {}
        self._updates: Owed = {}
        self.gradients: Owed = {}
        self.added: Owed = {}
        """The gradients that were added to `.grad`, until a step has used them."""
        self._states: dict[str, torch.Tensor] = {}
        self._scalars: dict[str, float] = {}

    @torch.no_grad()
    def take(self, scheduled: ScheduledPlan, connection: Connection) -> None:
        """Take the values from a plan that ends, and leave its result in the model. Collective."""
        programs, parameters = connection.programs, scheduled.parameters
        for optimizer_programs in programs.per_optimizer:
            optimizer_programs.finish_rounds()
        programs.drain()
        programs.hide_result()
        for number, body in enumerate(scheduled.schedule.bodies):
            if scheduled.manifest.bodies[body].replication != "replicated":
                self._own_weights[number] = flat_weights(parameters.local[number]).to("cpu", copy=True)
        programs.show_result()
        self._scalars = {name: value for group in programs.lockstep_groups for name, value in group.scalars.items()}
        of_result = {name for result in programs.result_buckets for name in (result.plan.state, *result.plan.copies)}
        for entry in entries(connection):
            if entry.buffer.kind == "state" and entry.buffer.name not in of_result:
                self._states[entry.key] = entry.host_copy()
            elif entry.is_residual:
                owed = _owed_for(self.gradients if entry.bucket.holds_gradients else self._updates, entry.parameter)
                factor = entry.bucket.workers if entry.buffer.kind == "owner" else 1
                owed[entry.first : entry.first + entry.elements].add_(entry.host_copy(), alpha=factor)
        self._take_delayed_means(scheduled, connection.reducer)
        if scheduled.worker_hosts is not None:
            self._take_from_leader(scheduled.worker_hosts.local, connection.groups)

    def _take_delayed_means(self, scheduled: ScheduledPlan, reducer: native.GradientReducer) -> None:
        for age, scales in enumerate(reducer.in_flight(), start=1):
            for bucket in scheduled.schedule.gradient_buckets:
                if age > bucket.program.transfers[0].delay:
                    continue
                for number, mean in reducer.results(bucket.number, age).items():
                    if mean.isfinite().all():  # A GradScaler would have skipped the step.
                        owed = _owed_for(self.gradients, scheduled.parameters.parameters[number])
                        owed.add_(flat_weights(mean).cpu(), alpha=1 / float(scales[number]))

    def _take_from_leader(self, host: list[int], groups: ProcessGroups) -> None:
        """Give all processes of a host the same values. Only the leader has the owner's residuals."""
        call, peers = (groups.control.send, host[1:]) if groups.rank == host[0] else (groups.control.recv, host[:1])
        values = [owed[number] for owed in (self.gradients, self._updates) for number in sorted(owed)]
        for value, peer in product(values, peers):
            groups.collective(call, [value], peer, LEADER_TAG, sent=0, peer=peer)

    @torch.no_grad()
    def give(self, connection: Connection) -> None:
        """Put the values into a plan that has not started yet. A gradient stays here if the plan has no residual."""
        for entry in entries(connection):
            owed = self.gradients if entry.bucket.holds_gradients else self._updates
            if entry.buffer.kind == "residual" and entry.elements and entry.parameter.number in owed:
                entry.view.copy_(owed.pop(entry.parameter.number))
            elif entry.key in self._states:
                entry.view.copy_(self._states[entry.key])
        for group in connection.programs.lockstep_groups:
            group.scalars |= {name: value for name, value in self._scalars.items() if name in group.scalars}
        for number, weights in self._own_weights.items():
            flat_weights(connection.sources[number].local).copy_(weights + self._updates.get(number, 0))
        self._own_weights, self._updates, self._states, self._scalars = {}, {}, {}, {}

    @torch.no_grad()
    def add_to_gradients(self, connection: Connection) -> None:
        """Add the owed gradients at the end of a backward pass, so that the script's clipping applies to them."""
        for number in list(self.gradients):
            source = connection.sources[number]
            if (gradient := source.grad) is not None:
                self.added[number] = self.gradients.pop(number)
                owed = self.added[number].as_strided(source.local.shape, source.local.stride())
                gradient.add_(owed.to(gradient), alpha=connection.reducer.scale)

    def owe_again_if_dropped(self, connection: Connection) -> None:
        """Before a pass, owe the added gradients again if the loop has dropped them, as it does for a GAN's critic."""
        gradients = (connection.sources[number].grad for number in self.added)
        if not any(gradient is not None and gradient.any() for gradient in gradients):
            self.gradients, self.added = self.gradients | self.added, {}


def _owed_for(owed: Owed, parameter: Parameter) -> torch.Tensor:
    if parameter.number not in owed:
        owed[parameter.number] = torch.zeros(parameter.elements, dtype=real_type(parameter.dtype), device="cpu")
    return owed[parameter.number]
