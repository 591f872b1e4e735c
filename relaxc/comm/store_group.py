"""A fallback process group that sends a plan's control messages through the store, if Gloo can't connect."""

import time
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import timedelta

import torch

from relaxc.base.torch_compat.distributed import Store
from relaxc.comm.store_reads import read_keys

PART_BYTES = 1 << 22
"""A message is cut into parts of this size, since a TCPStore refuses a value of more than 8 MB."""
FIRST_PAUSE, LONGEST_PAUSE = 0.001, 0.05
"""The seconds between two looks into the store. The pause doubles after each look."""
ABORTED = "aborted"


@dataclass
class Receives:
    """The messages that a call expects. It stands for torch's `Work`."""

    group: StoreGroup
    tensors: dict[str, torch.Tensor]
    """The tensor that receives each message, by the name of the message."""

    def wait(self) -> None:
        """Raises RuntimeError if a message doesn't arrive in time, or the group is aborted."""
        while self.tensors:
            self.group.read(*self.tensors.popitem())


class StoreGroup:
    """Has the methods of a Gloo group that `ProcessGroups` calls, for contiguous tensors on the CPU.

    The sender writes a message to the store, and the receiver deletes it there. So a send needs no wait.
    """

    def __init__(self, store: Store, rank: int, workers: int, timeout: timedelta) -> None:
        self._store = store
        self._rank = rank
        self._peers = [peer for peer in range(workers) if peer != rank]
        self._timeout = timeout.total_seconds()
        self._counts = Counter[str]()

    def send(self, tensors: Sequence[torch.Tensor], peer: int, tag: int) -> Receives:
        return self._start(str(tag), {peer: tensors[0]}, {})

    def recv(self, tensors: Sequence[torch.Tensor], peer: int, tag: int) -> Receives:
        return self._start(str(tag), {}, {peer: tensors[0]})

    def all_to_all_single(self, received: torch.Tensor, sent: torch.Tensor, *_sizes: Sequence[int]) -> Receives:
        received[self._rank] = sent[self._rank]
        return self._start("all-to-all", {p: sent[p] for p in self._peers}, {p: received[p] for p in self._peers})

    def allgather(self, results: Sequence[Sequence[torch.Tensor]], tensors: Sequence[torch.Tensor]) -> Receives:
        (rows,), (own,) = results, tensors
        rows[self._rank].copy_(own)
        return self._start("all-gather", dict.fromkeys(self._peers, own), {p: rows[p] for p in self._peers})

    def broadcast(self, tensor: torch.Tensor, root: int) -> Receives:
        """The root waits for a byte from each peer. Otherwise it could fill the store with a whole model."""
        byte = torch.zeros(1, dtype=torch.uint8, device="cpu")
        if self._rank == root:
            return self._start("broadcast", dict.fromkeys(self._peers, tensor), dict.fromkeys(self._peers, byte))
        return self._start("broadcast", {root: byte}, {root: tensor})

    def abort(self) -> None:
        """Make all waits fail, on all workers."""
        self._store.set(ABORTED, "")

    def _start(self, tag: str, sent: Mapping[int, torch.Tensor], received: Mapping[int, torch.Tensor]) -> Receives:
        for peer, tensor in sent.items():
            for key, part in _parts(self._next_name(self._rank, peer, tag), tensor).items():
                self._store.set(key, part.numpy().tobytes())  # type: ignore[arg-type]  # it takes bytes, too
        return Receives(self, {self._next_name(peer, self._rank, tag): tensor for peer, tensor in received.items()})

    def _next_name(self, sender: int, receiver: int, tag: str) -> str:
        route = f"{sender}/{receiver}/{tag}"
        self._counts[route] += 1
        return f"{route}/{self._counts[route]}"

    def read(self, name: str, tensor: torch.Tensor) -> None:
        """Wait for the message `name`, and move it from the store into `tensor`."""
        parts = _parts(name, tensor)
        self._wait_for(list(parts))
        for (key, part), value in zip(parts.items(), read_keys(self._store, list(parts)), strict=True):
            if len(value) != len(part):
                raise RuntimeError(f"a message has {len(value)} bytes instead of {len(part)}")
            part.numpy().data[:] = value
            self._store.delete_key(key)

    def _wait_for(self, keys: list[str]) -> None:
        end, pause = time.monotonic() + self._timeout, FIRST_PAUSE
        while not self._store.check(keys):  # store.wait would block the other threads that use the store
            if self._store.check([ABORTED]):
                raise RuntimeError("a worker has given up the control messages")
            if time.monotonic() > end:
                raise RuntimeError(f"no control message has arrived within {self._timeout:g} s")
            time.sleep(pause)
            pause = min(2 * pause, LONGEST_PAUSE)


def _parts(name: str, tensor: torch.Tensor) -> dict[str, torch.Tensor]:
    """Return views of the bytes of a message, by their keys in the store."""
    parts = torch.split(tensor.detach().view(-1).view(torch.uint8), PART_BYTES)
    return {f"{name}/{index}": part for index, part in enumerate(parts)}
