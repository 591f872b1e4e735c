"""Allocates the messages of one transfer."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping

import torch

from relaxc.build import native
from relaxc.runtime.exchange.kernel_calls import BoundBucket
from relaxc.runtime.exchange.on_demand import allocate, release
from relaxc.schedule.message_memory import messages_in_saved_value, messages_of
from relaxc.schedule.transfers import TransferSchedule

ALIGNMENT = 64
"""Messages begin at multiples of this many bytes, since kernels read whole vectors where they can."""
Position = tuple[int, int]
"""The numbers of a piece and of one of its buffers."""


def aliased_messages(
    bucket: BoundBucket, number: int, schedule: TransferSchedule, zero_copy: Collection[int]
) -> dict[Position, torch.Tensor]:
    """Return the messages of this worker that share the memory of another tensor.

    Such a message is a view of a saved value, or an empty tensor that later becomes a view of a weight.
    """
    own = (position for position in messages_of(schedule.encodes) if position[0] in zero_copy)
    messages = {position: torch.empty(0, dtype=torch.uint8, device=bucket.device) for position in own}
    shared = messages_in_saved_value(bucket.program, number, bucket.members, schedule)
    for position, (value, elements) in shared.items() if bucket.memory.on_demand else ():
        saved = bucket.memory.saved_values[value][0].tensor
        allocate(saved)
        messages[position] = saved[elements].view(torch.uint8)
    return messages


class MessageStorage:
    """Holds the flat tensors of which the messages are views. The tensors are reused when the peers change."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._flat: dict[tuple[str, int], torch.Tensor] = {}
        """The flat tensors, by the role of their messages and by their size."""
        self.last_job: native.PersistentExchange | None = None
        """The job that used the messages last. It must have ended before they are written again."""

    def make_messages(
        self, schedule: TransferSchedule, aliased: Mapping[Position, torch.Tensor]
    ) -> tuple[list[list[torch.Tensor]], tuple[torch.Tensor, ...]]:
        """Return the messages by piece, and the flat tensors that they need during an exchange.

        The messages that this worker encodes are the same for all peers, since an asynchronous exchange encodes them
        before it knows its peers. The messages in `aliased` are returned as they are. Transient messages get no memory
        here, since the exchange queue allocates them.
        """
        sizes = {(n, b): size for n, piece in enumerate(schedule.pieces) for b, size in enumerate(piece.buffers)}
        transient = {(n, b) for n, piece in enumerate(schedule.pieces) for b in piece.transient}
        encoded = messages_of(schedule.encodes)
        messages = {position: self._without_memory(sizes[position]) for position in transient} | dict(aliased)

        def place(role: str, positions: Iterable[Position]) -> torch.Tensor:
            offsets, total = {}, 0
            for position in sorted(p for p in positions if p not in messages):
                offsets[position] = total
                total += -(-sizes[position] // ALIGNMENT) * ALIGNMENT
            flat = self._flat_tensor(role, total)
            messages.update((position, flat[at : at + sizes[position]]) for position, at in offsets.items())
            return flat

        needed = place("encoded", encoded), place("other", sizes)
        return [[messages[n, b] for b in range(len(p.buffers))] for n, p in enumerate(schedule.pieces)], needed

    @property
    def flat_tensors(self) -> list[torch.Tensor]:
        return list(self._flat.values())

    def release_all(self) -> None:
        for flat in self._flat.values():
            release(flat)

    def _flat_tensor(self, role: str, size: int) -> torch.Tensor:
        if (role, size) not in self._flat:
            self._flat[role, size] = self._empty(size).zero_()
        allocate(self._flat[role, size])
        return self._flat[role, size]

    def _empty(self, size: int) -> torch.Tensor:
        return torch.empty(size, dtype=torch.uint8, device=self._device)

    def _without_memory(self, size: int) -> torch.Tensor:
        message = self._empty(size)
        message.untyped_storage().resize_(0)
        return message
