"""The values that relays hold for their next round. They are in messages, and so are not among the entries."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field

import torch

from relaxc.kinds import ActionKind, ExchangeKind
from relaxc.runtime.exchange.buffers import real_type
from relaxc.runtime.exchange.kernel_calls import BoundBucket
from relaxc.runtime.exchange.transfers import TransferCache
from relaxc.runtime.execution.lockstep_group import LockstepGroup
from relaxc.runtime.state.saved_state import SavedState
from relaxc.schedule.actions import Action, Piece


@dataclass(frozen=True)
class RelayBuffer:
    """The last value of one parameter that a neighbour sent in a relay. It is spread over messages, of which `parts`
    are views, in the order of the elements."""

    key: str
    parts: list[torch.Tensor] = field(default_factory=list)

    def value(self) -> torch.Tensor:
        return torch.cat(self.parts)

    def read(self, saved: SavedState) -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
        """Each part with its saved value. Another number of workers has other neighbours, so it starts at zero."""
        sizes = [part.numel() for part in self.parts]
        value = saved.own(self.key, sum(sizes)) if saved.same_workers else torch.zeros(sum(sizes), device="cpu")
        yield from zip(self.parts, torch.split(value, sizes), strict=True)


def _relays_of(bucket: BoundBucket) -> list[int]:
    """The numbers of the transfers that are relays."""
    return [n for n, transfer in enumerate(bucket.program.transfers) if transfer.exchange.kind == ExchangeKind.RELAY]


def relay_buffers(group: LockstepGroup, cache: TransferCache) -> Iterator[RelayBuffer]:
    for bucket in group.buckets:
        names = {p.number: p.name for p in bucket.members}
        for number in _relays_of(bucket):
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


def relay_keys(group: LockstepGroup, workers: int) -> Iterator[str]:
    """The keys of relays that any of `workers` may have saved."""
    for bucket in group.buckets:
        for number in _relays_of(bucket):
            yield from (_relay_key(number, peer, p.name) for peer in range(workers) for p in bucket.members)


def _relay_key(transfer: int, peer: int, name: str) -> str:
    return f"relay/{transfer}.{peer}/{name}"


def _held_messages(piece: Piece) -> Iterator[tuple[int, Action]]:
    """The actions by which a relay holds a neighbour's message for the next round, with the neighbour's rank."""
    actions = [action for phase in piece.phases for action in phase]
    peers = {action.buffer: action.peer for action in actions if action.kind == ActionKind.RECEIVE}
    for action in actions:
        if action.kernel is not None and action.kernel.name == "hold":
            yield peers[action.inputs[0]], action
