"""Saves and loads the state of a plan on one worker.

The state is a flat dictionary. It has the entries of entries.py, whose residuals are saved without the loss scale, and:

    control/NAME/KEY        a host scalar or counter of the lockstep group whose first parameter is NAME
    own/weight/NAME         this worker's own weights, if the model holds the result
    delayed/B/scales        each parameter's loss scale in delayed exchange B (0 is the newest), or 0 without a mean
    workers, iterations, delayed, hosts, format, rung

Keys end in `/rankR`, except the keys of the last line. If other workers load the state, each gets
the replicated values, and the mean of each local value. The mean of the residuals is preserved, since error feedback
has yet to add it to later results.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import torch

from relaxc.errors import ExchangeError
from relaxc.runtime.attach_results import Connection, ScheduledPlan
from relaxc.runtime.execution.result import BucketResult
from relaxc.runtime.execution.snapshot import restore
from relaxc.runtime.state.control_state import control_prefix, current_scalars, saved_scalars
from relaxc.runtime.state.entries import KINDS, Entry, Key, entries, release_unused
from relaxc.runtime.state.saved_state import HOSTS, STATE_DICT, SavedState, another_plan
from relaxc.runtime.state.sharded_state import ShardedState
from relaxc.schedule.residuals import residual_of
from relaxc.schedule.routes import on_route

FORMAT = 2
OWN = "own/weight/"
RUNG = "rung"
"""The key of the plan's position in the ladder, if the run chooses its plan."""
State = dict[str, Any]
INCOMPLETE = "incomplete"
"""The only key of a state that was saved while the members of a run changed."""
USE_RESUME = "with a membership, use relaxed.save() and relaxed.resume()"


def renumbered(state: Mapping[str, Any], old_rank: int, rank: int, workers: int) -> State:
    """Return the state of an asynchronous plan that has lost workers, with the ranks of the remaining `workers`."""
    keys = ((Key.parse(text), value) for text, value in state.items())
    renamed = {str(key._replace(rank=rank) if key.rank == old_rank else key): value for key, value in keys}
    return renamed | {"workers": workers}


def load_values(
    connection: Connection, values: Mapping[str, Any], passes: int, delayed: Sequence[torch.Tensor] = ()
) -> None:
    """Load this worker's `values` of a checkpoint or a handover, by the stems of their keys.

    `passes` counts the backward passes with an exchange, and `delayed` has the scales of the exchanges in flight. An
    entry without a value of its size stays as it is.
    """
    connection.reducer.restore(passes, list(delayed))  # waits until no gradients are in flight
    for entry in entries(connection):
        if (value := values.get(entry.key)) is not None and value.numel() == entry.elements:
            entry.view.copy_(value if entry.scale == 1 else value * entry.scale)
    control = {key: float(value) for key, value in values.items() if Key(key).kind == "control"}
    for group in connection.programs.lockstep_groups:
        start = control_prefix(group)
        if scalars := {key.removeprefix(start): value for key, value in control.items() if key.startswith(start)}:
            restore(group, scalars)
            for block, exchange in group.async_exchanges.items():
                exchange.next_round = group.control.counts.runs.get(block, 0)
        else:  # the group is new, since staggered offsets depend on the number of workers
            group.t = int(next((value for key, value in control.items() if key.split("/")[2:] == ["t"]), 0))


class Checkpoint:
    """The state of one worker. `sharding` converts the values of sharded parameters."""

    def __init__(self, scheduled: ScheduledPlan, connection: Connection) -> None:
        self._scheduled, self._connection, self._programs = scheduled, connection, connection.programs
        self._rank, self._processes = scheduled.hosts.rank, len(scheduled.hosts.by_rank)
        self._groups = self._programs.lockstep_groups
        scalars = frozenset(entry.key for entry in entries(connection) if entry.buffer.flat.is_scalar)
        self.sharding = ShardedState(scheduled.parameters.parameters, connection.sources, scalars)

    def state(self) -> State:
        """The current state, after all exchanges have completed. Collective if some exchanges are asynchronous."""
        programs = self._programs
        self._connection.reducer.drain()
        programs.end_interrupted_steps()
        programs.complete()
        programs.quiesce()
        programs.drain()
        state = self._current()
        if programs.async_exchanges is not None:
            # A worker that continued now could complete a round that a slower worker would still save as applied.
            programs.async_exchanges.barrier()
            programs.resume_async()
        return self.sharding.to_distributed(state)

    def _current(self) -> State:
        reducer = self._connection.reducer
        delayed = reducer.in_flight()
        common: State = {
            "format": FORMAT, "workers": self._processes, "iterations": reducer.iterations, "delayed": len(delayed),
        }  # fmt: skip
        if (hosts := self._scheduled.worker_hosts) is not None:
            common[HOSTS] = torch.tensor(hosts.by_rank, device="cpu")
        # The copies are on the host, since a device may have no room for a second set of states.
        own: State = {entry.key: entry.host_copy() for entry in entries(self._connection) if entry.elements}
        for result in self._programs.result_buckets:
            if result.is_shown:
                parts = zip(result.bucket.members, torch.split(result.own_weights(), result.sizes), strict=True)
                own |= {f"{OWN}{parameter.name}": part.to("cpu", copy=True) for parameter, part in parts}
        own |= {f"delayed/{back}/scales": scales for back, scales in enumerate(delayed)}
        for of_optimizer in self._programs.per_optimizer:
            for group, scalars in zip(of_optimizer.lockstep_groups, current_scalars(of_optimizer), strict=True):
                own |= {f"{control_prefix(group)}{key}": value for key, value in scalars.items()}
        return common | {str(Key(key, self._rank)): value for key, value in own.items()}

    def load(self, state: Mapping[str, Any], stand_ins: Mapping[int, int] | None = None) -> None:
        """Continue from `state`. Collective if some exchanges are asynchronous.

        `stand_ins` has, for each saved rank whose keys are lost, the rank whose values take their place.

        Raises ExchangeError RX0606 if the state belongs to another plan or model; then nothing has changed.
        """
        saved, own = self._open(state), list(entries(self._connection))
        saved.stand_ins = stand_ins or {}
        self._refuse_unknown_keys(saved, own)
        loaded = [entry for entry in own if entry.elements and entry.key not in saved.other_parts]
        if saved.other_parts:  # with other shards this worker owns other blocks, for which the state may have no key
            loaded = [entry for entry in loaded if entry.buffer.kind != "owner"]
        values: State = {entry.key: self._value(saved, entry) for entry in loaded}
        values |= {key: value for group in self._groups for key, value in saved_scalars(saved, group).items()}
        own_weights = [self._own_weights(saved, result) for result in self._programs.result_buckets]
        count = len(self._connection.sources)
        delayed = [saved.of_any_rank(f"delayed/{back}/scales", count) for back in range(state["delayed"])]
        self._programs.discard_iteration()
        load_values(self._connection, values, state["iterations"], delayed)
        for result, weights in zip(self._programs.result_buckets, own_weights, strict=True):
            if weights is not None:
                result.load(weights)
        for programs in self._programs.per_optimizer:
            programs.result.is_due = any(result.is_shown for result in programs.result.buckets)
        release_unused(self._connection)
        self._programs.resume_async()

    def _own_weights(self, saved: SavedState, result: BucketResult) -> torch.Tensor | None:
        """Return the saved own weights of a bucket, or None if the model held them, and not the result, at the save."""
        members = result.bucket.members
        if not any(key.startswith(f"{OWN}{members[0].name}/") for key in saved.state):
            return None
        parts = [saved.mean(f"{OWN}{p.name}", p.elements, result.plan.is_lead).flatten() for p in members]
        return torch.cat(parts)

    def _open(self, state: Mapping[str, Any]) -> SavedState:
        if INCOMPLETE in state:
            raise ExchangeError("RX0606", "this state was saved while the members of a run changed", USE_RESUME)
        numbers = [state.get(key) for key in ("workers", "iterations", "delayed")]
        if state.get("format") != FORMAT or not all(isinstance(n, int) for n in numbers) or state["workers"] < 1:
            raise ExchangeError("RX0606", "this is not the state of a plan", STATE_DICT)
        local, other_parts = self.sharding.to_local(state)
        return SavedState(local, self._scheduled.workers, other_parts)

    def _refuse_unknown_keys(self, saved: SavedState, own: list[Entry]) -> None:
        """Raises ExchangeError RX0606 if the state has something that this plan would ignore."""
        known = {entry.key for entry in own}
        control = tuple(control_prefix(group) for group in self._groups)
        for key in map(Key.parse, saved.state):
            if key.kind in {*KINDS, "control"} and key.stem not in known and not key.stem.startswith(control):
                raise another_plan(f"{key}, which this plan does not use")

    def _value(self, saved: SavedState, entry: Entry) -> torch.Tensor:
        """The saved value of an entry for this worker."""
        parameter, transfer = entry.parameter, entry.buffer.transfer
        if transfer is None or not entry.is_residual:
            body = self._scheduled.manifest.bodies[entry.bucket.body]
            replicated = (
                entry.buffer.kind == "buffer" if entry.bucket.holds_gradients else body.replication == "replicated"
            )
            return saved.mean(entry.key, entry.elements, replicated)
        exchange = transfer.exchange
        as_saved = on_route(exchange, saved.workers)
        saved_owned = [residual_of(as_saved, parameter, saved.workers, rank).owner for rank in range(saved.workers)]
        if entry.buffer.kind == "residual":
            residual = saved.worker_residual(entry.key, parameter)
            if as_saved.route == exchange.route or saved.other_parts:  # the owners of other shards have other blocks
                return residual
            # On the route `gather` no owner is left to send the residual of the mean, so each worker sends it.
            key = entry.key.replace("residual", "owner", 1)
            return residual + saved.owner_residual(key, parameter, (0, parameter.elements), saved_owned)
        return saved.owner_residual(entry.key, parameter, (entry.first, entry.first + entry.elements), saved_owned)
