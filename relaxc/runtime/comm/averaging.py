"""Averages and broadcasts tensors over the workers, and computes checksums."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Iterator, Sequence

import torch
from torch import nn

from relaxc.runtime.comm.process_groups import ProcessGroups
from relaxc.runtime.model.plain_tensors import plain_parts

ELEMENTS_PER_MESSAGE = 1 << 22
SMALLEST_PART, LARGEST_PART = 1 << 14, 1 << 20
"""The limits of `part_elements`."""
PARTS = 64
"""Temporaries of 16 bytes for each element of one of so many parts take a quarter byte for each element of all."""


def part_elements(tensors: Iterable[torch.Tensor]) -> int:
    """Return how many elements of `tensors` to read at a time, so that temporaries on the device stay small."""
    return min(max(sum(t.numel() for t in tensors) // PARTS, SMALLEST_PART), LARGEST_PART)


def average(tensors: Sequence[torch.Tensor], groups: ProcessGroups) -> None:
    """Replace `tensors` by their means over the workers. Collective.

    The messages have the dtypes of the tensors. The sums are computed in f64, so tensors that are equal on all workers
    keep their exact bits. Only the last bit of an f64 tensor may change.
    """
    real = [torch.view_as_real(t) if t.is_complex() else t for t in tensors if t.numel()]
    for dtype in dict.fromkeys(t.dtype for t in real):
        for batch in _batches([t for t in real if t.dtype == dtype]):
            means = _mean(torch.cat([t.reshape(-1).cpu() for t in batch]), groups)
            for tensor, mean in zip(batch, torch.split(means, [t.numel() for t in batch]), strict=True):
                tensor.copy_(mean.view(tensor.shape))


def _mean(flat: torch.Tensor, groups: ProcessGroups) -> torch.Tensor:
    """Return the mean of a flat tensor. Each worker sums one chunk; an all-reduce would round after each addition."""
    chunks = torch.cat([flat, flat.new_zeros(-flat.numel() % groups.workers)]).view(groups.workers, -1)
    total = torch.zeros_like(chunks[0], dtype=torch.float64)
    for chunk in groups.all_to_all(chunks.view(torch.uint8)).view(flat.dtype):
        total += chunk.double()
    mean = total.div_(groups.workers).to(flat.dtype)
    return torch.cat(groups.gather_tensors(mean.view(torch.uint8))).view(flat.dtype)[: flat.numel()]


def _batches(tensors: Sequence[torch.Tensor]) -> Iterator[list[torch.Tensor]]:
    """Group tensors so that each message but the last has at least ELEMENTS_PER_MESSAGE elements."""
    batch: list[torch.Tensor] = []
    elements = 0
    for tensor in tensors:
        batch.append(tensor)
        elements += tensor.numel()
        if elements >= ELEMENTS_PER_MESSAGE:
            yield batch
            batch, elements = [], 0
    if batch:
        yield batch


def broadcast(tensors: Sequence[torch.Tensor], rank: int, groups: ProcessGroups) -> None:
    """Replace `tensors` by their values on worker `rank`. Collective.

    Many tensors travel in one message: over a long link each message takes a round trip.
    """
    for batch in _batches([t for t in tensors if t.numel()]):
        parts = [bytes_of(t) for t in batch]
        raw = torch.cat(parts)
        groups.broadcast(raw, rank)
        if groups.rank != rank:
            for tensor, part in zip(batch, torch.split(raw, [p.numel() for p in parts]), strict=True):
                _set_bytes(tensor, part.clone())  # The slice may not be aligned for the tensor's dtype.


def broadcast_model(model: nn.Module, groups: ProcessGroups) -> None:
    """Replace all parameters and buffers by their values on rank 0. Collective."""
    with torch.no_grad():
        broadcast(tensors_of(model), 0, groups)


def digest(tensors: Iterable[torch.Tensor]) -> str:
    """A hash of the values. Tensors with equal digests need not be sent."""
    result = hashlib.sha256()
    for part in (part for tensor in tensors for part in plain_parts(tensor)):
        result.update(bytes_of(part).numpy().data)
    return result.hexdigest()


def tensors_of(model: nn.Module) -> list[torch.Tensor]:
    """Return the plain tensors that hold all parameters, or this rank's parts of them, and all buffers."""
    return [part for tensor in (*model.parameters(), *model.buffers()) for part in plain_parts(tensor)]


def bytes_of(tensor: torch.Tensor) -> torch.Tensor:
    """A plain tensor as u8 on the CPU, since Gloo does not support all dtypes. It may share the tensor's memory."""
    dense = tensor.detach().contiguous()
    flat = dense.as_strided((dense.numel(),), (1,))  # a tensor of one element may have any stride
    return flat.view(torch.uint8).cpu()


def _set_bytes(tensor: torch.Tensor, raw: torch.Tensor) -> None:
    tensor.detach().copy_(raw.view(tensor.dtype).reshape(tensor.shape))


INTEGERS = {1: torch.uint8, 2: torch.int16, 4: torch.int32, 8: torch.int64}
"""The integer type for each size of an element in bytes."""


def checksum(tensors: Sequence[torch.Tensor]) -> torch.Tensor:
    """The sum of the bits of all tensors as integers, modulo 2^64: i64, on the CPU."""
    size = part_elements(tensors)  # the sum makes a copy in i64
    total = torch.zeros((), dtype=torch.int64, device=tensors[0].device)
    for part in (part for t in tensors for part in torch.split(_integers(t.detach()), size)):
        total += part.sum(dtype=torch.int64)
    return total.cpu()


def _integers(tensor: torch.Tensor) -> torch.Tensor:
    dense = (torch.view_as_real(tensor) if tensor.is_complex() else tensor).contiguous()
    return dense.as_strided((dense.numel(),), (1,)).view(INTEGERS[dense.element_size()])


def fingerprint(tensors: Sequence[torch.Tensor]) -> torch.Tensor:
    """Two checksums of the bits of each plain tensor: i64[tensors, 2], on the CPU."""
    size = part_elements(tensors)
    checksums = [_fingerprint(t.detach(), size).tolist() for t in tensors]
    return torch.tensor(checksums, dtype=torch.int64, device="cpu").view(len(tensors), 2)


def _fingerprint(tensor: torch.Tensor, part_size: int) -> torch.Tensor:
    """The sum of the elements as integers, and their sum weighted by position, both modulo 2^64."""
    total, first = torch.zeros(2, dtype=torch.int64, device=tensor.device), 1
    for part in torch.split(_integers(tensor), part_size):
        positions = torch.arange(first, first + part.numel(), dtype=torch.int64, device=part.device)
        total += torch.stack([part.sum(dtype=torch.int64), positions.mul_(part).sum()])
        first += part.numel()
    return total
