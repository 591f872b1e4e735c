"""The state of programs for a checkpoint. Keys end in `/NAME/rankR`, the parameter and the rank:

    state/STATE             a state of the program
    saved/N.COPY            saved value N
    buffer/N.COPY           the exchange buffer of transfer N
    codec/N.STATE           a state of the codec of transfer N
    factor/N                the matrix Q of transfer N, if it is a low-rank exchange
    loss/N, owned/N         the residuals of transfer N: of the worker's own messages, and of the means that it owns
    relay/N.PEER            the last value that a neighbour sent in transfer N, if it is a relay

and `control/NAME/KEY/rankR`: host scalars and counters of the lockstep group whose first parameter is NAME.

An iteration that has started, but not stepped, is not part of the state: it starts again. A state can be loaded by
another number of workers. They then share replicated values, get the mean of local ones, and start relays at zero.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any

import torch

from relaxc.errors import ExchangeError
from relaxc.manifest import Manifest
from relaxc.protocol.parameters import Parameter
from relaxc.runtime.exchange.buffers import FlatBuffer, real_type
from relaxc.runtime.exchange.kernel_calls import BoundBucket
from relaxc.runtime.exchange.transfers import TransferCache
from relaxc.runtime.execution.iteration_state import IterationState, Stage
from relaxc.runtime.execution.lockstep_group import LockstepGroup
from relaxc.runtime.execution.programs import ProgramRuntime
from relaxc.runtime.execution.snapshot import flatten, restore, take_snapshot
from relaxc.runtime.state.saved_state import SavedState, another_plan
from relaxc.schedule.actions import Action, Piece
from relaxc.schedule.gradients import residual_of
from relaxc.schedule.residual_holders import residual_shares

RESIDUAL_KINDS = frozenset({"loss", "owned"})
PROGRAM_KINDS = RESIDUAL_KINDS | {"state", "saved", "buffer", "codec", "factor", "relay", "control"}
"""The first parts of all keys."""


@dataclass(frozen=True)
class RelayBuffer:
    """The last value of one parameter that a neighbour sent in a relay. It is spread over messages, of which `parts`
    are views, in the order of the elements."""

    key: str
    parts: list[torch.Tensor] = field(default_factory=list)

    def value(self) -> torch.Tensor:
        return torch.cat(self.parts).clone()

    def split(self, value: torch.Tensor) -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
        """Each part with the elements of `value` that belong to it."""
        yield from zip(self.parts, torch.split(value, [part.numel() for part in self.parts]), strict=True)

    @property
    def elements(self) -> int:
        return sum(part.numel() for part in self.parts)


def relays_of(bucket: BoundBucket) -> list[int]:
    """The numbers of the transfers that are relays."""
    return [n for n, transfer in enumerate(bucket.program.transfers) if transfer.exchange.kind == "relay"]


def _relay_buffers(group: LockstepGroup, cache: TransferCache) -> Iterator[RelayBuffer]:
    for bucket in group.buckets:
        names = {p.number: p.name for p in bucket.members}
        for number in relays_of(bucket):
            transfer = cache.bound_transfer(bucket, number, group.peer_schedules[number].peers_at(0), 0)
            buffers: dict[str, RelayBuffer] = {}
            for piece, messages in zip(transfer.schedule.pieces, transfer.messages, strict=True):
                for peer, action in _held_messages(piece):
                    message, position = messages[action.buffer].view(real_type(bucket.dtype)), 0
                    for range in action.ranges:
                        key = _relay_key(number, peer, names[range.parameter])
                        part = message[position : position + range.elements]
                        buffers.setdefault(key, RelayBuffer(key)).parts.append(part)
                        position += range.elements
            yield from buffers.values()


def _relay_key(transfer: int, peer: int, name: str) -> str:
    return f"relay/{transfer}.{peer}/{name}"


def _held_messages(piece: Piece) -> Iterator[tuple[int, Action]]:
    """The actions by which a relay holds a neighbour's message for the next round, with the neighbour's rank."""
    actions = [action for phase in piece.phases for action in phase]
    peers = {action.buffer: action.peer for action in actions if action.kind == "receive"}
    for action in actions:
        if action.kernel is not None and action.kernel.name == "hold":
            yield peers[action.inputs[0]], action


@dataclass(frozen=True)
class Entry:
    """The part of a flat buffer that belongs to one parameter."""

    key: str
    bucket: BoundBucket
    parameter: Parameter
    flat: FlatBuffer
    transfer: int = -1
    """The transfer of which this is a residual, or -1."""
    of_owner: bool = False

    @property
    def view(self) -> torch.Tensor:
        return self.flat.view(self.parameter.number)

    @property
    def first(self) -> int:
        """The first element of the parameter that `view` has."""
        return self.flat.owned_from.get(self.parameter.number, 0)


@dataclass(frozen=True)
class ReadState:
    """A saved state that fits this plan, and has not been restored yet: tensors with their new values, and the host
    scalars and counters of each lockstep group."""

    tensors: list[tuple[torch.Tensor, torch.Tensor]]
    scalars: list[tuple[LockstepGroup, dict[str, float]]]


class ProgramState:
    """Saves and loads the state of one worker's programs."""

    def __init__(self, manifest: Manifest, programs: ProgramRuntime, rank: int, workers: int) -> None:
        self._manifest, self._programs, self._rank, self._workers = manifest, programs, rank, workers

    def state(self) -> dict[str, Any]:
        """The current state, after all exchanges have completed. Collective if some are asynchronous."""
        self._programs.complete()
        self._programs.quiesce()
        self._programs.drain()
        state = self.current()
        if self._programs.async_exchanges is not None:
            # A worker that continued now could complete a round that a slower worker would still save as applied.
            self._programs.async_exchanges.barrier()
        self._programs.resume_async()
        return state

    def current(self) -> dict[str, Any]:
        """The current state. Weights must be complete, and no synchronous exchange in flight."""
        end, state = f"/rank{self._rank}", dict[str, Any]()
        for iteration in self._programs.iteration_states:
            for group, scalars in zip(iteration.lockstep_groups, _current_scalars(iteration), strict=True):
                state |= {f"{control_prefix(group)}{key}{end}": value for key, value in scalars.items()}
        state |= {f"{buffer.key}{end}": buffer.value() for buffer in self._all_relay_buffers()}
        state |= {f"{e.key}{end}": e.view.clone() for e in entries(self._programs) if e.view.numel()}
        return state

    def read(self, saved: SavedState) -> ReadState:
        """Read a saved state without changing anything. Raises ExchangeError RX0606 if it does not fit."""
        own = list(entries(self._programs))
        self._check_keys(saved, {e.key for e in own} | set(self._relay_keys(saved.workers)))
        tensors = [(e.view, self._value(saved, e)) for e in own if e.view.numel() and e.key not in saved.other_parts]
        for buffer in self._all_relay_buffers():
            tensors += buffer.split(_relay_value(saved, buffer))
        return ReadState(tensors, [(group, _saved_scalars(saved, group)) for group in self._programs.lockstep_groups])

    def load(self, state: ReadState) -> None:
        """Restore a state on all workers. Collective if some exchanges are asynchronous."""
        exchanges = self._programs.async_exchanges
        if exchanges is not None:
            exchanges.quiesce()
            exchanges.discard_all()
        self.restore(state)
        if exchanges is not None:
            exchanges.resume()

    def restore(self, state: ReadState) -> None:
        """Restore a state while nothing is in flight."""
        self._programs.transfers.discard()
        for iteration in self._programs.iteration_states:
            iteration.reset()
        for tensor, value in state.tensors:
            tensor.copy_(value)
        for group, scalars in state.scalars:
            restore(group, scalars)
            for block, exchange in group.async_exchanges.items():
                exchange.next_round = group.control.counts.runs.get(block, 0)

    def _all_relay_buffers(self) -> Iterator[RelayBuffer]:
        for group in self._programs.lockstep_groups:
            yield from _relay_buffers(group, self._programs.transfers)

    def _relay_keys(self, workers: int) -> Iterator[str]:
        """The keys of relays that any of `workers` may have saved."""
        for bucket in (bucket for group in self._programs.lockstep_groups for bucket in group.buckets):
            for number in relays_of(bucket):
                yield from (_relay_key(number, peer, p.name) for peer in range(workers) for p in bucket.members)

    def _check_keys(self, saved: SavedState, known: set[str]) -> None:
        """Raise ExchangeError RX0606 if the state has something that this plan would ignore."""
        control = tuple(control_prefix(group) for group in self._programs.lockstep_groups)
        for key in saved.state:
            is_known = key.rpartition("/")[0] in known or key.startswith(control)
            if key.partition("/")[0] in PROGRAM_KINDS and not is_known:
                raise another_plan(f"{key}, which this plan does not use")

    def _value(self, saved: SavedState, entry: Entry) -> torch.Tensor:
        parameter = entry.parameter
        if entry.transfer < 0:
            body = self._manifest.bodies[entry.bucket.body]
            return saved.mean(entry.key, entry.view.numel(), body.replication == "replicated")
        exchange = entry.bucket.program.transfers[entry.transfer].exchange
        if not entry.of_owner:
            shares = residual_shares(exchange, parameter, self._workers, self._rank)
            return saved.worker_residual(entry.key, parameter, shares)
        owned = residual_of(exchange, parameter, self._workers, self._rank).owner
        saved_owned = [residual_of(exchange, parameter, saved.workers, rank).owner for rank in range(saved.workers)]
        return saved.owner_residual(entry.key, parameter, owned, saved_owned)


def entries(programs: ProgramRuntime) -> Iterator[Entry]:
    """All memory of programs that a checkpoint stores, except that of relays."""
    for bucket in (bucket for group in programs.lockstep_groups for bucket in group.buckets):
        for parameter in bucket.members:
            yield from _entries_of(bucket, parameter)


def scalar_keys(programs: ProgramRuntime) -> frozenset[str]:
    """The keys, without the rank, of values that are one number for a parameter."""
    return frozenset(entry.key for entry in entries(programs) if entry.bucket.memory.is_scalar(entry.key))


def _entries_of(bucket: BoundBucket, parameter: Parameter) -> Iterator[Entry]:
    name = parameter.name
    for key, flat_buffer in bucket.memory.named():
        yield Entry(f"{key}/{name}", bucket, parameter, flat_buffer)
    for number, residual in enumerate(bucket.memory.residuals):
        yield Entry(f"loss/{number}/{name}", bucket, parameter, residual.worker, number)
        yield Entry(f"owned/{number}/{name}", bucket, parameter, residual.owner, number, of_owner=True)


def _relay_value(saved: SavedState, buffer: RelayBuffer) -> torch.Tensor:
    """Another number of workers has other neighbours, so its relays start at zero."""
    if saved.same_workers:
        return saved.own(buffer.key, buffer.elements)
    return torch.zeros(buffer.elements, dtype=buffer.parts[0].dtype, device="cpu")


def control_prefix(group: LockstepGroup) -> str:
    """What the keys of the host scalars and counters of a lockstep group start with."""
    first = min((p for bucket in group.buckets for p in bucket.members), key=lambda p: p.number)
    return f"control/{first.name}/"


def _current_scalars(iteration: IterationState) -> list[dict[str, float]]:
    """The host scalars and counters of each lockstep group at the start of the iteration. An asynchronous round that
    has not been matched is started again."""
    if iteration.reached is Stage.IDLE:
        all_scalars = [flatten(take_snapshot(group)) for group in iteration.lockstep_groups]
    elif iteration.reached is Stage.STARTED or not iteration.has_work("backward"):
        all_scalars = [flatten(saved) for saved in iteration.saved]
    else:
        raise ExchangeError(
            "RX0615", "the program is in the middle of an iteration, between backward() and optimizer.step()",
            "call state_dict() after optimizer.step()",
        )  # fmt: skip
    for group, scalars in zip(iteration.lockstep_groups, all_scalars, strict=True):
        for block, exchange in group.async_exchanges.items():
            work = exchange.in_flight
            scalars[f"runs/{block}"] = float(work.number if work is not None else exchange.next_round)
    return all_scalars


def _saved_scalars(saved: SavedState, group: LockstepGroup) -> dict[str, float]:
    start = control_prefix(group)
    end = f"/rank{saved.find_rank(f'{start}t')}"
    scalars = {
        key.removeprefix(start).removesuffix(end): float(value)
        for key, value in saved.state.items()
        if key.startswith(start) and key.endswith(end)
    }
    missing = [name for name in group.scalars if f"number/{name}" not in scalars]
    if missing:
        raise another_plan(f"no host scalar {missing[0]}")
    return scalars
