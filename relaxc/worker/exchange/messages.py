"""Allocates the message buffers of one transfer, and builds the pieces that the C++ runtime pipelines."""

from collections.abc import Callable, Collection, Mapping, Sequence
from itertools import accumulate

import torch

from relaxc.build import native
from relaxc.plan.enums import ActionKind
from relaxc.plan.schedule.transfers import Action, Area, Piece, TransferSchedule, aligned, messages_in_saved_value
from relaxc.worker.exchange.buffers import CPU, allocate
from relaxc.worker.exchange.kernel_calls import BoundBucket

Areas = dict[Area, torch.Tensor]
"""The memory of one piece."""


def aliased_messages(
    bucket: BoundBucket, index: int, schedule: TransferSchedule, zero_copy: Collection[int]
) -> dict[int, torch.Tensor]:
    """Return the messages of this worker that share the memory of another tensor, by piece.

    Such a message is a view of a saved value, or an empty tensor that later becomes a view of a weight.
    """
    messages = {piece: torch.empty(0, dtype=torch.uint8, device=bucket.device) for piece in zero_copy}
    if not bucket.memory.on_demand:
        return messages
    for piece, (value, elements) in messages_in_saved_value(bucket.program, index, bucket.members, schedule).items():
        saved = bucket.memory.saved_values[value][0].tensor
        allocate(saved)
        messages[piece] = saved[elements].view(torch.uint8)
    return messages


class MessageStorage:
    """Holds the flat tensors of which the messages are views. The tensors are reused when the peers change."""

    def __init__(self, device: torch.device, on_demand: bool) -> None:
        self._device = device
        self._on_demand = on_demand
        self._flat: dict[tuple[Area, int], torch.Tensor] = {}
        """The flat tensors, by their area and their size."""
        self.last_job: native.PersistentExchange | None = None
        """The job that used the messages last. It must have ended before they are written again."""

    def make_areas(
        self, pieces: Sequence[Piece], aliased: Mapping[int, torch.Tensor]
    ) -> tuple[list[Areas], tuple[torch.Tensor, ...]]:
        """Return the memory of each piece, and the flat tensors that the pieces need during an exchange.

        The messages that this worker encodes are the same for all peers, since an asynchronous exchange encodes them
        before it knows its peers. The messages in `aliased` take their place. With `on_demand`, the caller
        adds the transient area.
        """
        sizes = [piece.areas for piece in pieces]
        needed = []
        areas = [{Area.ENCODED: aliased[n]} if n in aliased else {} for n in range(len(pieces))]
        for area in (Area.ENCODED, Area.DECODED, *([] if self._on_demand else [Area.TRANSIENT])):
            missing = [(own, of_piece[area]) for own, of_piece in zip(areas, sizes, strict=True) if area not in own]
            offsets = list(accumulate((aligned(size) for _, size in missing), initial=0))
            needed.append(self._flat_tensor(area, offsets[-1]))
            for (own, size), offset in zip(missing, offsets, strict=False):
                own[area] = needed[-1][offset : offset + size]
        return areas, tuple(needed)

    @property
    def flat_tensors(self) -> list[torch.Tensor]:
        return list(self._flat.values())

    def _flat_tensor(self, area: Area, size: int) -> torch.Tensor:
        if (area, size) not in self._flat:
            self._flat[area, size] = torch.zeros(size, dtype=torch.uint8, device=self._device)
        allocate(self._flat[area, size])
        return self._flat[area, size]


def buffers_of(piece: Piece, areas: Areas) -> list[torch.Tensor]:
    """Return the buffers of a piece. A whole area is returned as it is, since it may become a view of a weight."""
    sizes = piece.areas
    return [
        areas[area] if size == sizes[area] else areas[area][offset : offset + size]
        for (area, offset), size in zip(piece.places, piece.buffers, strict=True)
    ]


def runtime_piece(
    piece: Piece,
    buffers: Sequence[torch.Tensor],
    call: Callable[[Action], native.Call] | None = None,
    zero_copy: bool = False,
    references: native.DecodeReferences | None = None,
    transient: torch.Tensor | None = None,
) -> native.Piece:
    """Make the runtime's Piece of `piece`, whose messages are `buffers`.

    `call` makes the runtime's Call of an action that runs a kernel. `zero_copy` says that a message is the memory
    of a weight, which changes once the exchange completes. `references` are the runtime's DecodeReferences of the
    kernels that decode the messages after the exchange. The exchange queue allocates and releases `transient`.
    """
    phases = [[_action(a, call(a) if call and a.kernel else None, references) for a in phase] for phase in piece.phases]
    starts = list(accumulate(map(aligned, piece.areas), initial=0))
    staging = [(starts[area] + at, size) for (area, at), size in zip(piece.places, piece.buffers, strict=True)]
    return native.Piece(piece.bucket, buffers, phases, None, zero_copy, transient, staging, piece.size)


def sum_piece(bucket: int, schedule: TransferSchedule, values: torch.Tensor) -> native.Piece:
    """Make the runtime's Piece of an uncompressed sum."""
    if not schedule.pieces:
        return native.Piece(bucket, sum=values, tag=schedule.next_tag - 1)
    piece = schedule.pieces[0]
    memory = torch.empty(piece.areas[Area.HOST], dtype=torch.uint8, device=CPU)  # NCCL never touches these pages.
    phases = [[_action(action) for action in phase] for phase in piece.phases]
    return native.Piece(piece.bucket, buffers_of(piece, {Area.HOST: memory}), phases, values, bytes=piece.size)


def _action(
    action: Action, call: native.Call | None = None, references: native.DecodeReferences | None = None
) -> native.Action:
    return native.Action(
        action.kind,
        call=call,
        buffer=action.buffer,
        peer=action.peer,
        tag=action.tag,
        checks=action.resent,
        block=action.block,
        references=references if action.kind == ActionKind.SET_DECODE_REFERENCES else None,
        inputs=action.inputs,
    )
