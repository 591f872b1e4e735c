"""Saves and loads the state of a plan on one worker.

The state is a flat dictionary. It has the entries of entries.py, whose residuals are saved without the loss scale, and:

    control/NAME/KEY        a host scalar or counter of the lockstep group whose first parameter is NAME
    own/weight/NAME         this worker's own weights, if the model holds the result
    delayed/B/scales        each parameter's loss scale in delayed exchange B (0 is the newest), or 0 without a mean
    workers, iterations, delayed, hosts, format, rung

Keys end in `/rankR`, except the keys of the last line. If another number of workers loads the state, each worker gets
the replicated values, and the mean of each local value. `SavedState.worker_residual` explains the residuals.

The host scalars and counters belong to the last complete iteration. An iteration that has started, but not stepped, is
not part of the state: it starts again.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from math import prod
from typing import Any, NamedTuple

import torch

from relaxc.build import native
from relaxc.errors import ExchangeError
from relaxc.kinds import Stage
from relaxc.protocol.parameters import Parameter
from relaxc.schedule.hosts import Placement
from relaxc.schedule.routes import on_route, residual_of
from relaxc.training.attach_results import Connection, ScheduledPlan
from relaxc.training.exchange.buffers import real_type
from relaxc.training.execution.lockstep_group import LockstepGroup, flatten, restore, take_snapshot
from relaxc.training.execution.optimizer_programs import OptimizerPrograms, Reached, within_iteration
from relaxc.training.execution.result import BucketResult
from relaxc.training.model.parameters import ModelParameters, shard_of
from relaxc.training.model.sharded_parameter import as_dtensor, is_sharded, local_part, part_of
from relaxc.training.state.entries import KINDS, RESIDUAL_KINDS, Entry, Key, entries, release_unused, values_of_rank

HOSTS = "hosts"
"""The key of the host of each rank, if the hosts were the workers."""
STATE_DICT = "pass the result of relaxed.state_dict()"

KINDS_OF_BLOCKS = frozenset({"owner", "codec", "factor"})
"""The kinds of keys whose values depend on the codec blocks of a shard, and lack the shape of a parameter."""
SHARD = "shard/"

FORMAT = 3
OWN = "own/weight/"
RUNG = "rung"
"""The key of the plan's position in the ladder, if the run chooses its plan."""
State = dict[str, Any]
INCOMPLETE = "incomplete"
"""The only key of a state that was saved while the members of a run changed."""
USE_OPTIMIZER = "with a membership, load the model and the optimizer before attach"


class SavedState:
    """Reads the values of this worker from a saved state. `workers` describes the current run.

    If each host was one worker, a run with other workers reads only the values of the saved leaders.

    Keys end in `/rankR`, where R is the rank that saved the value. All methods take keys without this end. They raise
    ExchangeError RX0606 if a value is missing or has another size.
    """

    def __init__(self, state: Mapping[str, Any], workers: Placement, other_parts: frozenset[str] = frozenset()) -> None:
        self.state = state
        self.other_parts = other_parts
        """The keys that were saved with another number of shards. They keep their current values."""
        self._saved = saved_workers(state)
        self.workers = self._saved.count
        """The number of workers that saved the state."""
        self.same_workers = self._saved.by_rank == workers.by_rank
        self._rank, self._worker, self._new_workers = workers.rank, workers.number, workers.count

    def own(self, key: str, elements: int) -> torch.Tensor:
        """Return the value that this rank saved."""
        return self.of_rank(key, self._rank, elements)

    def of_rank(self, key: str, rank: int, elements: int) -> torch.Tensor:
        tensor = self.state.get(f"{key}/rank{rank}")
        if tensor is None:
            if not any(saved.startswith(f"{key}/rank") for saved in self.state):
                raise another_plan(f"no {key}, which this plan needs")
            raise ExchangeError(
                "RX0606",
                f"the state has no {key}/rank{rank}: it was saved by {self.workers} workers with another rank's keys",
                f"pass the union of the state_dicts of all {self.workers} workers",
            )  # fmt: skip
        return _check_size(key, tensor, elements)

    def of_any_rank(self, key: str, elements: int) -> torch.Tensor:
        """Return a value that is equal on all workers."""
        return _check_size(key, self.state[f"{key}/rank{self.find_rank(key)}"], elements)

    def find_rank(self, key: str) -> int:
        """Return a rank that has saved a value for `key`, if possible this worker's rank."""
        ranks = [self._rank, *range(len(self._saved.by_rank))] if self.same_workers else self._saved.leaders
        rank: int | None = next((r for r in ranks if f"{key}/rank{r}" in self.state), None)
        if rank is None:
            raise ExchangeError("RX0606", f"the state has no {key}", STATE_DICT)
        return rank

    def mean(self, key: str, elements: int, replicated: bool) -> torch.Tensor:
        """Return this worker's value. For another number of workers it is the mean, or any copy if `replicated`."""
        if self.same_workers:
            return self.own(key, elements)
        if replicated:
            return self.of_any_rank(key, elements)
        values = [self.of_rank(key, rank, elements) for rank in self._saved.leaders]
        if all(torch.equal(values[0], value) for value in values):
            return values[0]  # the mean could differ in the last bit
        total = sum((value.double() for value in values), torch.zeros(elements, dtype=torch.float64, device="cpu"))
        return (total / self.workers).to(values[0].dtype)

    def worker_residual(self, key: str, parameter: Parameter) -> torch.Tensor:
        """Return the residual of this worker's messages.

        Another number of workers keeps the mean of the residuals, since error feedback has yet to add it to results.
        If 4 workers saved 1, 2, 3 and 6, then of 2 workers rank 0 gets (1 + 3) / 2, and rank 1 gets (2 + 6) / 2.
        """
        if self.same_workers:
            return self.own(key, parameter.elements)
        residual = torch.zeros(parameter.elements, dtype=real_type(parameter.dtype), device="cpu")
        for rank in self._saved.leaders[self._worker :: self._new_workers]:
            residual += self.of_rank(key, rank, parameter.elements)
        return residual * (self._new_workers / self.workers)

    def owner_residual(
        self, key: str, parameter: Parameter, owned: tuple[int, int], saved: Iterable[tuple[int, int]]
    ) -> torch.Tensor:
        """Return the residual of the means that this worker encodes as their owner.

        `owned` is the range of elements that this worker owns, and `saved` has the range of each worker that saved.
        """
        if self.same_workers:
            return self.own(key, owned[1] - owned[0])
        residual = torch.zeros(parameter.elements, dtype=real_type(parameter.dtype), device="cpu")
        for rank, (first, end) in zip(self._saved.leaders, saved, strict=True):
            if end > first:
                residual[first:end] = self.of_rank(key, rank, end - first)
        return residual[owned[0] : owned[1]]


def saved_workers(state: Mapping[str, Any]) -> Placement:
    """Return the worker of each process that saved a state, as a placement in which each worker counts as a host."""
    return Placement.named(state[HOSTS].tolist() if HOSTS in state else range(int(state["workers"])))


def _check_size(key: str, tensor: torch.Tensor, elements: int) -> torch.Tensor:
    if tensor.numel() != elements:
        raise ExchangeError(
            "RX0606", f"{key} has {tensor.numel()} elements in the state and {elements} here",
            "load a state of the same model",
        )  # fmt: skip
    return torch.as_tensor(tensor, device="cpu")  # a state may be loaded to any device


def another_plan(difference: str) -> ExchangeError:
    message = f"the state belongs to another plan: it has {difference}"
    return ExchangeError("RX0606", message, "load it with the plan that saved it")


def control_prefix(group: LockstepGroup) -> str:
    """Return the start of the keys of a lockstep group's host scalars and counters."""
    first = min((p for bucket in group.buckets for p in bucket.members), key=lambda p: p.number)
    return f"control/{first.name}/"


def current_scalars(programs: OptimizerPrograms) -> list[dict[str, float]]:
    """Return each group's scalars and counters from the start of the iteration. An unmatched round starts again."""
    if programs.reached is Reached.IDLE:
        all_scalars = [flatten(take_snapshot(group)) for group in programs.lockstep_groups]
    elif programs.reached is Reached.STARTED or not programs.has_work(Stage.BACKWARD):
        all_scalars = [flatten(snapshot) for snapshot in programs.snapshots]
    else:
        raise within_iteration("state_dict()")
    for group, scalars in zip(programs.lockstep_groups, all_scalars, strict=True):
        for block, exchange in group.async_exchanges.items():
            work = exchange.in_flight
            scalars[f"runs/{block}"] = float(work.number if work is not None else exchange.next_round)
    return all_scalars


def saved_scalars(saved: SavedState, group: LockstepGroup, scheduled: ScheduledPlan) -> dict[str, float]:
    """Return the saved host scalars and counters of a lockstep group, by the stems of their keys.

    The lockstep groups follow the groups of the optimizers, which may have changed since the save. A new group takes
    the values of a saved group that has the same body and the same staggered offsets, and so has taken the same paths.
    """
    start, bodies, groups = control_prefix(group), scheduled.schedule.bodies, scheduled.optimizer_groups
    first = group.buckets[0].members[0].number
    alike = (
        f"control/{p.name}/"
        for p in scheduled.parameters.parameters
        if (bodies[p.number], groups[p.number].stagger_offsets) == (bodies[first], groups[first].stagger_offsets)
    )
    stems = {Key.parse(key).stem for key in saved.state}
    source = next((prefix for prefix in (start, *alike) if f"{prefix}t" in stems), start)
    of_group = {key: value for key, value in saved.state.items() if key.startswith(source)}
    values = values_of_rank(of_group, saved.find_rank(f"{source}t"))
    scalars = {start + key.removeprefix(source): value for key, value in values.items()}
    if missing := [name for name in group.scalars if f"{start}number/{name}" not in scalars]:
        raise another_plan(f"no host scalar {missing[0]}")
    return scalars


class ShardedState:
    """Converts the state of a plan between the flat values of this rank and DTensors.

    A value with the shape of a parameter becomes a DTensor, which any number of shards can load. The other values
    (`KINDS_OF_BLOCKS`) fit only the shard that saved them. For example, shard 1 of 2 of worker 0 saves:

        residual/grad/bias/rank0           a DTensor, which a run with 4 shards loads too
        owner/grad/bias/rank0/shard1.2     a flat tensor, which only shard 1 of 2 loads
        shard/1                            names the shard, since a file of `torch.save` has only the local values
    """

    def __init__(
        self, parameters: Sequence[Parameter], sources: Sequence[native.GradientSource], scalars: frozenset[str]
    ) -> None:
        """`scalars` has the keys, without the rank, of values that are one number for a parameter."""
        pairs = zip(parameters, sources, strict=True)
        self._sources = {p.name: source for p, source in pairs if is_sharded(source.parameter)}
        self._scalars = scalars
        parts = [part_of(source.parameter)[0] for source in self._sources.values()]
        self._shard = {f"{SHARD}{max(parts)}": 1} if parts else {}

    def to_distributed(self, state: Mapping[str, Any]) -> dict[str, Any]:
        """Return `state` with DTensors in place of the flat values of sharded parameters."""
        return dict(self._convert(Key.parse(key), value) for key, value in state.items()) | self._shard

    def _convert(self, key: Key, value: Any) -> tuple[str, Any]:
        source = self._source_of(key)
        if source is None or not isinstance(value, torch.Tensor) or key.stem in self._scalars:
            return str(key), value
        if key.kind in KINDS_OF_BLOCKS:
            return str(key._replace(part=part_of(source.parameter))), value
        part = value.as_strided(source.local.shape, source.local.stride()).contiguous()
        return str(key), as_dtensor(part, source.parameter)

    def to_local(self, state: Mapping[str, Any]) -> tuple[dict[str, Any], frozenset[str]]:
        """Return the flat values of this rank, and the stems of the keys that only another number of shards can load.

        Raises ExchangeError (RX0606) if `state` is from files of other shards.
        """
        shards = {key for key in state if key.startswith(SHARD)}
        if shards and shards != set(self._shard):
            raise ExchangeError(
                "RX0606", "the state has the values of other shards than this rank's",
                "use torch.distributed.checkpoint, or pass only the files of ranks with this shard",
            )  # fmt: skip
        local, others = {}, set()
        for key, value in ((Key.parse(text), value) for text, value in state.items() if text not in shards):
            source = self._source_of(key) if key.kind in KINDS_OF_BLOCKS else None
            saved, own = key.part or (0, 1), (0, 1) if source is None else part_of(source.parameter)
            if saved == own:
                local[str(key._replace(part=None))] = self._flat(key, value)
            elif saved[1] != own[1]:
                others.add(key.stem)
        return local, frozenset(others)

    def _source_of(self, key: Key) -> native.GradientSource | None:
        """Return the parameter that a worker's value belongs to, if it is sharded."""
        return None if key.rank is None else self._sources.get(key.parameter)

    def _flat(self, key: Key, value: Any) -> Any:
        """Return this rank's part of a saved value, in the memory order of the weights."""
        source = self._source_of(key)
        if not isinstance(value, torch.Tensor) or key.kind in KINDS_OF_BLOCKS:
            return value
        if is_sharded(value):
            assert source is not None
            weight, part = source.local, local_part(value)
        elif source is not None and value.numel() == prod(source.shape) and key.stem not in self._scalars:
            weight, part = source.local, _part_of_whole(source.parameter, value)  # saved without shards
        else:
            return value.flatten()
        flat = torch.empty_strided(weight.shape, weight.stride(), dtype=part.dtype, device=part.device).copy_(part)
        return flat.as_strided((flat.numel(),), (1,))


def _part_of_whole(parameter: Any, value: torch.Tensor) -> torch.Tensor:
    from torch.distributed.tensor._utils import compute_local_shape_and_global_offset

    shape, offsets = compute_local_shape_and_global_offset(parameter.shape, parameter.device_mesh, parameter.placements)
    return value.view(parameter.shape)[tuple(slice(o, o + n) for o, n in zip(offsets, shape, strict=True))]


def flat_weights(weights: torch.Tensor) -> torch.Tensor:
    """Return a flat view of a parameter, in its memory order. Autograd doesn't see a write to the view."""
    return weights.data.as_strided((weights.numel(),), (1,))


def copy_into_weights(values: Mapping[str, torch.Tensor], parameters: ModelParameters) -> None:
    """Copy flat values into the parameters that have their names."""
    for parameter, weights in zip(parameters.parameters, parameters.local, strict=True):
        if parameter.name in values:
            flat_weights(weights).copy_(values[parameter.name])


class LoadedValues(NamedTuple):
    """This worker's part of a state, which has been found to fit the plan."""

    values: State
    """The entries, host scalars and counters, by the stems of their keys."""
    own_weights: list[torch.Tensor | None]
    """For each bucket with a result, the own weights, or None if the result was not shown at the save."""
    passes: int
    delayed: list[torch.Tensor]

    def without_residuals(self) -> LoadedValues:
        zeros = {key: torch.zeros_like(value) for key, value in self.values.items() if Key(key).kind in RESIDUAL_KINDS}
        return self._replace(values=self.values | zeros)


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


class PlanState:
    """Reads and replaces the plan's state on this worker. `sharding` converts the values of sharded parameters."""

    def __init__(self, scheduled: ScheduledPlan, connection: Connection) -> None:
        self._scheduled, self._connection, self._programs = scheduled, connection, connection.programs
        self._rank, self._processes = scheduled.hosts.rank, len(scheduled.hosts.by_rank)
        self._groups = self._programs.lockstep_groups
        scalars = frozenset(entry.key for entry in entries(connection) if entry.buffer.flat.is_scalar)
        self.sharding = ShardedState(scheduled.parameters.parameters, connection.sources, scalars)

    def state(self) -> State:
        """Wait for all exchanges, and return the state. Collective if some exchanges are asynchronous."""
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

    def flat_state(self) -> State:
        """Return this worker's state with flat tensors, by the stems of their keys. One worker may call it alone.

        It waits for the synchronous exchanges in flight, and leaves out the asynchronous rounds in flight.
        """
        self._connection.reducer.drain()
        self._programs.end_interrupted_steps()
        self._programs.complete()
        self._programs.drain()
        state = self._current()
        values = values_of_rank(state, self._rank)
        # The workers are in different asynchronous rounds, and must agree on the number of the next one.
        values |= {f"{control_prefix(g)}runs/{block}": 0.0 for g in self._groups for block in g.async_exchanges}
        head = {key: state[key] for key in ("format", "iterations", "delayed")}
        return head | {"place": self._place, "shard": self._shard, "values": values}

    @property
    def _place(self) -> list[int]:
        """This rank, and then the worker of each rank."""
        return [self._rank, *self._scheduled.workers.by_rank]

    @property
    def _shard(self) -> list[int]:
        return list(shard_of(self._scheduled.parameters))

    def is_own(self, flat: Mapping[str, Any]) -> bool:
        """Whether this rank has saved a `flat_state()`, in a run with the same workers."""
        return bool(flat["place"] == self._place)

    def read_flat(self, flat: Mapping[str, Any]) -> LoadedValues:
        """Check a `flat_state()`. The state of another rank serves too, without its residuals.

        Raises ExchangeError RX0606 if the state belongs to another plan, model or shard.
        """
        if flat["format"] != FORMAT or flat["shard"] != self._shard:
            raise ExchangeError("RX0606", "the state belongs to another shard or version of relaxc")
        values = dict(flat["values"])
        if not self.is_own(flat):
            values = {key: value for key, value in values.items() if Key(key).kind not in RESIDUAL_KINDS}
            residuals = (entry for entry in entries(self._connection) if entry.is_residual)
            values |= {entry.key: torch.zeros((), device="cpu").expand(entry.elements) for entry in residuals}
        state = self._with_rank(values, flat["iterations"], flat["delayed"])
        return self._read(SavedState(state, self._scheduled.workers))

    def _with_rank(self, values: Mapping[str, Any], passes: int, delayed: int) -> State:
        """Return a state that has `values` as the values of this rank."""
        common: State = {"format": FORMAT, "workers": self._processes, "iterations": passes, "delayed": delayed}
        if (hosts := self._scheduled.worker_hosts) is not None:
            common[HOSTS] = torch.tensor(hosts.by_rank, device="cpu")
        return common | {str(Key(key, self._rank)): value for key, value in values.items()}

    def _current(self) -> State:
        reducer = self._connection.reducer
        delayed = reducer.in_flight()
        # The copies are on the host, since a device may have no room for a second set of states.
        own: State = {entry.key: entry.host_copy() for entry in entries(self._connection) if entry.elements}
        for result in self._programs.result_buckets:
            if result.is_shown:
                parts = zip(result.bucket.members, torch.split(result.own_weights(), result.sizes), strict=True)
                own |= {f"{OWN}{parameter.name}": part.to("cpu", copy=True) for parameter, part in parts}
        own |= {f"delayed/{back}/scales": scales for back, scales in enumerate(delayed)}
        for programs in self._programs.per_optimizer:
            for group, scalars in zip(programs.lockstep_groups, current_scalars(programs), strict=True):
                own |= {f"{control_prefix(group)}{key}": value for key, value in scalars.items()}
        return self._with_rank(own, reducer.iterations, len(delayed))

    def load(self, state: Mapping[str, Any]) -> None:
        """Continue from a result of `state()`. Collective if some exchanges are asynchronous.

        Raises ExchangeError RX0606 if the state belongs to another plan or model; then nothing has changed.
        """
        self.write(self._read(self._open(state)))

    def _read(self, saved: SavedState) -> LoadedValues:
        state, own = saved.state, list(entries(self._connection))
        self._refuse_unknown_keys(saved, own)
        loaded = [entry for entry in own if entry.elements and entry.key not in saved.other_parts]
        if saved.other_parts:  # with other shards this worker owns other blocks, for which the state may have no key
            loaded = [entry for entry in loaded if entry.buffer.kind != "owner"]
        values: State = {entry.key: self._value(saved, entry) for entry in loaded}
        for group in self._groups:
            values |= saved_scalars(saved, group, self._scheduled)
        own_weights = [self._own_weights(saved, result) for result in self._programs.result_buckets]
        count = len(self._connection.sources)
        delayed = [saved.of_any_rank(f"delayed/{back}/scales", count) for back in range(state["delayed"])]
        return LoadedValues(values, own_weights, state["iterations"], delayed)

    def write(self, loaded: LoadedValues) -> None:
        """Replace the state of the plan. Collective if some exchanges are asynchronous."""
        self._programs.discard_iteration()
        load_values(self._connection, loaded.values, loaded.passes, loaded.delayed)
        for result, weights in zip(self._programs.result_buckets, loaded.own_weights, strict=True):
            if weights is not None:
                result.load(weights)
        for programs in self._programs.per_optimizer:
            programs.result.is_due = any(result.is_shown for result in programs.result.buckets)
        release_unused(self._connection)
        self._programs.resume_async()

    def _own_weights(self, saved: SavedState, result: BucketResult) -> torch.Tensor | None:
        """Return the saved own weights of a bucket, or None if the result was not shown at the save."""
        members = result.bucket.members
        if not any(key.startswith(f"{OWN}{members[0].name}/") for key in saved.state):
            return None
        parts = [saved.mean(f"{OWN}{p.name}", p.elements, result.plan.is_lead).flatten() for p in members]
        return torch.cat(parts)

    def _open(self, state: Mapping[str, Any]) -> SavedState:
        if INCOMPLETE in state:
            raise ExchangeError("RX0606", "this state was saved while the members of a run changed", USE_OPTIMIZER)
        numbers = [state.get(key) for key in ("workers", "iterations", "delayed")]
        if state.get("format") != FORMAT or not all(isinstance(n, int) for n in numbers) or state["workers"] < 1:
            raise ExchangeError("RX0606", "this is not the state of a plan", STATE_DICT)
        local, other_parts = self.sharding.to_local(state)
        return SavedState(local, self._scheduled.workers, other_parts)

    def _refuse_unknown_keys(self, saved: SavedState, own: list[Entry]) -> None:
        """Raises ExchangeError RX0606 if the state has something that this plan would ignore."""
        known = {entry.key for entry in own}
        control = tuple(f"control/{p.name}/" for programs in self._programs.per_optimizer for p in programs.parameters)
        for key in map(Key.parse, saved.state):
            if key.kind in {*KINDS, "control"} and key.stem not in known and not key.stem.startswith(control):
                raise another_plan(f"{key}, which this plan does not use")

    def _value(self, saved: SavedState, entry: Entry) -> torch.Tensor:
        """Return this worker's saved value of an entry."""
        parameter, transfer = entry.parameter, entry.buffer.transfer
        if transfer is None or not entry.is_residual:
            if entry.bucket.holds_gradients:
                return saved.mean(entry.key, entry.elements, replicated=entry.buffer.kind == "buffer")
            body = self._scheduled.manifest.bodies[entry.bucket.body]
            return saved.mean(entry.key, entry.elements, replicated=body.replication == "replicated")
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
