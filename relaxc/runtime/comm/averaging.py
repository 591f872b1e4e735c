"""Averages and broadcasts tensors over the workers, and computes checksums."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from zlib import crc32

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
    """Replace all parameters and buffers by their values on rank 0. Only tensors that differ are sent. Collective."""
    tensors = tensors_of(model)
    broadcast(differing(tensors, groups.gather_tensors(checksums(tensors))), 0, groups)


def differing(tensors: Sequence[torch.Tensor], sums: Sequence[torch.Tensor]) -> list[torch.Tensor]:
    """Return the tensors that differ between the workers. `sums` has their `checksums` on each worker."""
    flags = (torch.stack(list(sums)) != sums[0]).any(0).tolist()
    return [tensor for tensor, differs in zip(tensors, flags, strict=True) if differs]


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


INTEGERS = {1: torch.uint8, 2: torch.int16}
"""By the size of an element in bytes, the integer type for reading its bits. Larger elements are read as i32."""
BASE, MODULUS = 0x5851F42D4C957F2D, 1 << 63


def checksums(tensors: Sequence[torch.Tensor]) -> torch.Tensor:
    """Return a checksum of the bits of each tensor: i64[tensors], on the CPU. The host waits once for each device.

    A checksum is the polynomial `n + w1 * BASE + w2 * BASE**2 + ...` of the tensor's n integers, modulo 2^63. So any
    single flipped bit changes it, and it also depends on the order of the elements.
    """
    plain = [(number, part) for number, tensor in enumerate(tensors) for part in plain_parts(tensor) if part.numel()]
    longest = max((t.numel() for _, t in plain), default=0)
    size = min(part_elements(t for _, t in plain) // 2, longest)  # the tensors may include states beside the weights
    totals, counts = [0] * len(tensors), [0] * len(tensors)
    for device in dict.fromkeys(t.device for _, t in plain):
        powers = torch.full((size,), BASE, dtype=torch.int64, device=device).cumprod_(0)
        parts = ((n, part) for n, t in plain if t.device == device for part in torch.split(_integers(t), size))
        sums = [(n, len(part), (part * powers[: len(part)]).sum()) for n, part in parts]
        for (number, count, _), value in zip(sums, torch.stack([total for *_, total in sums]).tolist(), strict=True):
            totals[number] += count + value * pow(BASE, counts[number], MODULUS)
            counts[number] += count
    return torch.tensor([total % MODULUS for total in totals], dtype=torch.int64, device="cpu")


def checksum(tensors: Sequence[torch.Tensor]) -> torch.Tensor:
    """Return one checksum for all tensors: i64, on the CPU."""
    return checksums([checksums(tensors)])[0]


def combined(values: Sequence[object]) -> int:
    """Return one checksum for a list of numbers or strings."""
    return crc32(repr(list(values)).encode())


def _integers(tensor: torch.Tensor) -> torch.Tensor:
    dense = tensor.contiguous()
    return dense.as_strided((dense.numel(),), (1,)).view(INTEGERS.get(dense.element_size(), torch.int32))
