"""Sends Python objects between workers: numbers, strings, tensors, and lists and dictionaries of these.

An object is never unpickled as code, since torch.load with `weights_only` refuses everything else.
"""

from __future__ import annotations

import io
from typing import Any

import numpy as np
import torch
from torch.utils._pytree import tree_map_only

from relaxc.errors import ExchangeError
from relaxc.runtime.comm.process_groups import ProcessGroups

SIZE_TAG, BYTES_TAG = 1, 2


def encode(value: Any) -> torch.Tensor:
    """Serialize `value` to a u8 tensor. NumPy scalars, such as a learning rate from `np.cos`, become Python scalars.

    Raises ExchangeError (RX0653) if the object has a value that `decode` would refuse.
    """
    file = io.BytesIO()
    torch.save(tree_map_only(np.generic, lambda number: number.item(), value), file)
    if refused := torch.serialization.get_unsafe_globals_in_checkpoint(io.BytesIO(file.getvalue())):
        raise ExchangeError(
            "RX0653", f"an optimizer or an object of `state=` holds a {min(refused)}, which is not safe to load",
            "let state_dict() return numbers, strings and tensors only, in lists and dictionaries",
        )  # fmt: skip
    return torch.frombuffer(bytearray(file.getvalue()), dtype=torch.uint8)


def decode(encoded: torch.Tensor) -> Any:
    return torch.load(io.BytesIO(encoded.numpy().tobytes()), map_location="cpu", weights_only=True)


def broadcast_object(value: Any, rank: int, groups: ProcessGroups) -> Any:
    """Return the `value` of worker `rank` on all workers. Collective."""
    encoded = encode(value) if groups.rank == rank else torch.empty(0, dtype=torch.uint8, device="cpu")
    size = torch.tensor([encoded.numel()], device="cpu")
    groups.broadcast(size, rank)
    if groups.rank != rank:
        encoded = torch.empty(int(size), dtype=torch.uint8, device="cpu")
    groups.broadcast(encoded, rank)
    return value if groups.rank == rank else decode(encoded)


def send_object(value: Any, rank: int, groups: ProcessGroups) -> None:
    encoded = encode(value)
    send(torch.tensor([encoded.numel()], device="cpu"), rank, groups, SIZE_TAG)
    send(encoded, rank, groups)


def receive_object(rank: int, groups: ProcessGroups) -> Any:
    size = receive(torch.empty(1, dtype=torch.int64, device="cpu"), rank, groups, SIZE_TAG)
    return decode(receive(torch.empty(int(size), dtype=torch.uint8, device="cpu"), rank, groups))


def send(tensor: torch.Tensor, rank: int, groups: ProcessGroups, tag: int = BYTES_TAG) -> None:
    """Send a tensor on the CPU. Raises CollectiveError if the connection fails."""
    groups.collective(groups.control.send, [tensor], rank, tag, sent=tensor.nbytes, peer=rank)


def receive(tensor: torch.Tensor, rank: int, groups: ProcessGroups, tag: int = BYTES_TAG) -> torch.Tensor:
    """Receive into `tensor`, and return it. Raises CollectiveError if the connection fails."""
    groups.collective(groups.control.recv, [tensor], rank, tag, sent=0, peer=rank)
    return tensor
