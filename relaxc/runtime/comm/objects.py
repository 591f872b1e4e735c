"""Sends Python objects between workers: numbers, strings, tensors, and lists and dictionaries of these.

An object is never unpickled as code, since torch.load with `weights_only` refuses everything else.
"""

from __future__ import annotations

import io
import os
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import numpy as np
import torch
from torch.utils._pytree import tree_map_only

from relaxc.errors import ExchangeError
from relaxc.runtime.comm.process_groups import CollectiveError, ProcessGroups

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


@contextmanager
def received_from(rank: int) -> Iterator[None]:
    """The block reads an object of worker `rank`. If that fails, it raises CollectiveError, as a lost peer does."""
    try:
        yield
    except CollectiveError:
        raise
    except Exception as error:  # torch.load raises many kinds
        reason = (str(error).strip().splitlines() or [""])[0][:160]
        raise CollectiveError(f"rank {rank} has sent a malformed object ({type(error).__name__}: {reason})") from error


def refuse_size(size: int, rank: int) -> None:
    """Raises CollectiveError if `size`, a number of bytes that worker `rank` has announced, can't be received."""
    if not 0 <= size <= os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE"):
        raise CollectiveError(f"rank {rank} has announced {size} bytes, which don't fit into this host's memory")


def broadcast_object(value: Any, rank: int, groups: ProcessGroups) -> Any:
    """Return the `value` of worker `rank` on all workers. Collective.

    That worker sends to all others at once. Gloo's broadcast would take more round trips with more workers.
    """
    if groups.rank != rank:
        return receive_object(rank, groups)
    encoded = encode(value)
    messages = {SIZE_TAG: torch.tensor([encoded.numel()], device="cpu"), BYTES_TAG: encoded}
    started: list[Any] = []

    def start_all() -> Any:
        started.extend(groups.control.send([t], peer, tag) for peer in peers for tag, t in messages.items())
        return started.pop()

    if peers := [peer for peer in range(groups.workers) if peer != rank]:
        groups.collective(start_all, sent=len(peers) * sum(t.nbytes for t in messages.values()))
    while started:
        groups.collective(started.pop, sent=0)
    return value


def send_object(value: Any, rank: int, groups: ProcessGroups) -> None:
    encoded = encode(value)
    send(torch.tensor([encoded.numel()], device="cpu"), rank, groups, SIZE_TAG)
    send(encoded, rank, groups)


def receive_object(rank: int, groups: ProcessGroups) -> Any:
    """Raises CollectiveError if the connection fails, or if the object is malformed or too large."""
    size = int(receive(torch.empty(1, dtype=torch.int64, device="cpu"), rank, groups, SIZE_TAG))
    refuse_size(size, rank)
    with received_from(rank):
        return decode(receive(torch.empty(size, dtype=torch.uint8, device="cpu"), rank, groups))


def send(tensor: torch.Tensor, rank: int, groups: ProcessGroups, tag: int = BYTES_TAG) -> None:
    """Send a tensor on the CPU. Raises CollectiveError if the connection fails."""
    groups.collective(groups.control.send, [tensor], rank, tag, sent=tensor.nbytes, peer=rank)


def receive(tensor: torch.Tensor, rank: int, groups: ProcessGroups, tag: int = BYTES_TAG) -> torch.Tensor:
    """Receive into `tensor`, and return it. Raises CollectiveError if the connection fails."""
    groups.collective(groups.control.recv, [tensor], rank, tag, sent=0, peer=rank)
    return tensor
