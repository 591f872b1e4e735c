"""Adapts a `State` to a connection with another plan or with other workers, before that connection starts."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import torch

from relaxc.manifest import BodyPlan
from relaxc.training.attach_results import Connection, ScheduledPlan
from relaxc.training.execution.lockstep_group import LockstepGroup, flatten, take_snapshot
from relaxc.training.execution.plan_programs import PlanPrograms
from relaxc.training.state.counters import control_prefix, stopped_counters, with_prefix
from relaxc.training.state.entries import RESIDUAL_KINDS, entries
from relaxc.training.state.state import CONTROL, NUMBER, UNSENT_GRADIENT, UNSENT_UPDATE, WEIGHT, State


def fit_state(state: State, scheduled: ScheduledPlan, connection: Connection) -> State:
    """Return `state` with the keys and sizes of a connection that has not started."""
    if not state.plan:
        return _fit_to_plan(state, scheduled, connection)
    assert state.plan == scheduled.manifest.hash
    return with_all_counters(_fit_to_owners(state, connection), connection.programs)


def _fit_to_plan(state: State, scheduled: ScheduledPlan, connection: Connection) -> State:
    """Turn the unsent values of a finished plan into residuals, and keep the states that both plans have.

    Without a residual, an unsent update is added to the own weights, and an unsent gradient stays in the state.
    """
    finished = state.values
    values: dict[str, Any] = {}
    for entry in entries(connection):
        unsent = (UNSENT_GRADIENT if entry.bucket.holds_gradients else UNSENT_UPDATE) + entry.parameter.name
        if entry.buffer.kind == "residual" and entry.elements and unsent in finished:
            values[entry.key] = finished.pop(unsent)
        elif entry.key in finished:
            values[entry.key] = finished[entry.key]
    for name, weights in state.below(WEIGHT).items():
        assert scheduled.bodies_by_name[name].replication != "replicated", "the caller must average the own weights"
        update = finished.get(UNSENT_UPDATE + name)
        values[WEIGHT + name] = weights if update is None else weights + update
    values |= {key: value for key, value in finished.items() if key.startswith(UNSENT_GRADIENT)}
    values |= stopped_counters(connection.programs)
    scalars = state.where(lambda key: key.kind == "number")
    for group in connection.programs.lockstep_groups:
        values |= with_prefix(group, _scalars_for(group, scalars))
    return State.of(scheduled, values)


def _scalars_for(group: LockstepGroup, finished: State) -> dict[str, float]:
    """Return the host scalars that a finished plan had for a parameter of `group`, or else for any parameter."""
    members = [p.name for bucket in group.buckets for p in bucket.members]
    scalars = {}
    for name in group.scalars:
        if by_parameter := finished.below(f"{NUMBER}{name}/"):
            scalars[NUMBER + name] = next(by_parameter[p] for p in (*members, *by_parameter) if p in by_parameter)
    return scalars


def _fit_to_owners(state: State, connection: Connection) -> State:
    """Keep each residual of an owner for the elements that this worker still owns."""
    values = {}
    for entry in entries(connection):
        if entry.key in state.owned_from and (old := state.private.get(entry.key)) is not None:
            first = state.owned_from[entry.key]
            whole = torch.nn.functional.pad(old, (first, entry.parameter.elements - first - old.numel()))
            values[entry.key] = whole[entry.first : entry.first + entry.elements].clone()
    return replace(state.updated(values), owned_from={})


def with_all_counters(state: State, programs: PlanPrograms) -> State:
    """Return the state with counters for exactly these lockstep groups, which depend on the number of workers."""
    counters = state.below(CONTROL)
    t = next((value for key, value in counters.items() if key.split("/")[1:] == ["t"]), 0.0)
    for group in programs.lockstep_groups:
        if f"{control_prefix(group)}t" not in state.shared:
            state = state.updated(with_prefix(group, flatten(take_snapshot(group)) | {"t": t}))
    prefixes = tuple(map(control_prefix, programs.lockstep_groups))
    return state.where(lambda key: key.kind != "control" or key.stem.startswith(prefixes))


def without_residuals(state: State, connection: Connection) -> State:
    """Return the state with residuals of zero. The rest of one worker's state can then serve any other worker."""
    zero = torch.zeros((), device="cpu")
    zeros = {entry.key: zero.expand(entry.elements) for entry in entries(connection) if entry.is_residual}
    return state.where(lambda key: key.kind not in RESIDUAL_KINDS).updated(zeros)


def depends_on_neighbours(body: BodyPlan) -> bool:
    """Whether the states of a program are valid only together with the states of the worker's neighbours."""
    program = body.program
    if program is None or all(t.exchange.topology is None for t in program.transfers):
        return False
    codecs = any(t.exchange.codec is not None and t.exchange.codec.states for t in program.transfers)
    return codecs or bool(program.states)
