"""Collectives of a plan: averages and broadcasts tensors, sends Python objects, and counts the script's collectives.

The objects are numbers, strings, tensors, and lists and dictionaries of these. Unpickling can't execute code, since
torch.load with `weights_only` rejects all other types.
"""

import io
import os
from collections import deque
from collections.abc import Container, Iterable, Iterator, Sequence
from contextlib import contextmanager
from itertools import accumulate, compress, islice
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from torch import nn

from relaxc.base.torch_compat.distributed import count_calls, ranks_by_group
from relaxc.base.torch_compat.objects import all_parameters
from relaxc.base.torch_compat.tensors import tree_map_only
from relaxc.comm.process_groups import CollectiveError, ProcessGroups
from relaxc.comm.progress import SENDS_WEIGHTS, showing_progress
from relaxc.errors import ExchangeError
from relaxc.model.parameters import flat_view, plain_parts

ELEMENTS_PER_MESSAGE = 1 << 22
SMALLEST_PART, LARGEST_PART = 1 << 14, 1 << 20
"""The limits of `part_elements`."""
PARTS = 64
"""The number of parts. Temporaries take 16 bytes per element of a part, which is 1/4 byte per element of all parts."""

SIZE_TAG = 1
BYTES_TAG = 2
RECEIVES_AHEAD = 32

_own_calls = 0
_entered_blocks = _left_blocks = 0
"""How often a block of `own_calls` was entered and left."""


def part_elements(tensors: Iterable[torch.Tensor]) -> int:
    """Return how many elements of `tensors` to read at a time, so that temporaries on the device stay small."""
    return min(max(sum(t.numel() for t in tensors) // PARTS, SMALLEST_PART), LARGEST_PART)


def in_parts(flats: Iterable[torch.Tensor], size: int) -> Iterator[list[tuple[int, torch.Tensor]]]:
    """Cut the concatenation of flat tensors into parts of `size` elements, without a copy. The last part may be short.

    A part is a list of slices, each with the index of its tensor. So one operator can serve many small tensors.
    """
    part = []
    room = size
    for index, flat in enumerate(flats):
        start = 0
        elements = flat.numel()
        while start < elements:
            count = min(room, elements - start)
            part.append((index, flat[start : start + count]))
            start += count
            room -= count
            if not room:
                yield part
                part = []
                room = size
    if part:
        yield part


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


def average_over_hosts(tensors: Sequence[torch.Tensor], host: ProcessGroups, leaders: ProcessGroups | None) -> None:
    """Like `average`, but each host counts equally, and only its leader sends to other hosts. Collective.

    `host` connects the processes of this host, and `leaders` is None on a follower.
    """
    for batch in _batches(tensors):  # so a follower waits for the slow link only as long as one batch takes
        average(batch, host)
        if leaders is not None:
            average(batch, leaders)
        broadcast(batch, 0, host)


def _mean(flat: torch.Tensor, groups: ProcessGroups) -> torch.Tensor:
    """Return the mean of a flat tensor. Each worker sums one chunk; an all-reduce would round after each addition."""
    chunks = torch.cat([flat, flat.new_zeros(-flat.numel() % groups.workers)]).view(groups.workers, -1)
    total = torch.zeros_like(chunks[0], dtype=torch.float64)
    for chunk in groups.all_to_all(chunks.view(torch.uint8)).view(flat.dtype):
        total.add_(chunk.double())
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
            batch = []
            elements = 0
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
                aligned = part.clone()  # The slice may not be aligned for the tensor's dtype.
                tensor.detach().copy_(aligned.view(tensor.dtype).reshape(tensor.shape))


def broadcast_model(
    model: nn.Module, groups: ProcessGroups, keeps_buffers: bool = False, kept: Container[torch.Tensor] = frozenset()
) -> None:
    """Broadcast the `tensors_of` rank 0's model. Equal tensors aren't sent. Collective."""
    tensors = tensors_of(model, keeps_buffers, kept)
    sums = torch.stack(groups.gather_tensors(checksums(tensors)))
    differing = list(compress(tensors, (sums != sums[0]).any(0).tolist()))
    size = groups.copies_in_broadcast(0) * sum(tensor.nbytes for tensor in differing)
    with showing_progress(SENDS_WEIGHTS, size, groups.rank == 0):
        broadcast(differing, 0, groups)


def tensors_of(
    model: nn.Module, without_buffers: bool, without: Container[torch.Tensor] = frozenset()
) -> list[torch.Tensor]:
    """Return the plain tensors that hold the parameters, or this rank's parts of them, and optionally the buffers."""
    buffers = () if without_buffers else model.buffers()
    return [
        part for tensor in (*all_parameters(model), *buffers) if tensor not in without for part in plain_parts(tensor)
    ]


def bytes_of(tensor: torch.Tensor) -> torch.Tensor:
    """Return a plain tensor as u8 on the CPU, since Gloo lacks some dtypes. It may share the tensor's memory."""
    return flat_view(tensor.contiguous()).view(torch.uint8).cpu()


INTEGERS = {1: torch.uint8, 2: torch.int16}
"""By the size of an element in bytes, the integer type for reading its bits. Larger elements are read as i32."""
BASE = 0x5851F42D4C957F2D
MODULUS = 1 << 63


def checksums(tensors: Sequence[torch.Tensor]) -> torch.Tensor:
    """Return a checksum of the bits of each tensor: i64[tensors], on the CPU. The CPU waits once for each device.

    A checksum is the polynomial `n + w1 * BASE + w2 * BASE**2 + ...` of the tensor's n integers, modulo 2^63. So any
    single flipped bit changes it, and it also depends on the order of the elements.
    """
    plain = [(index, part) for index, tensor in enumerate(tensors) for part in plain_parts(tensor) if part.numel()]
    totals, counts = [0] * len(tensors), [0] * len(tensors)
    for (index, part), value in zip(plain, _polynomials([part for _, part in plain]), strict=True):
        count = _integer_count(part)
        totals[index] += count + value * pow(BASE, counts[index], MODULUS)
        counts[index] += count
    return torch.tensor([total % MODULUS for total in totals], dtype=torch.int64, device="cpu")


def _polynomials(tensors: Sequence[torch.Tensor]) -> list[int]:
    """Return `w1 * BASE + w2 * BASE**2 + ...` for the integers of each plain tensor.

    The number of operators depends on the elements of all tensors, and not on the number of tensors.
    """
    size = min(part_elements(tensors) // 2, sum(map(_integer_count, tensors)))  # there may be states beside weights
    values, done = [0] * len(tensors), [0] * len(tensors)
    for device in dict.fromkeys(t.device for t in tensors):
        powers = torch.full((size,), BASE, dtype=torch.int64, device=device).cumprod_(0)
        lengths, sums = [], []
        for dtype in dict.fromkeys(_integer_type(t) for t in tensors if t.device == device):
            indices = [n for n, t in enumerate(tensors) if t.device == device and _integer_type(t) == dtype]
            for part in in_parts((_integers(tensors[n]) for n in indices), size):
                lengths.append([(indices[n], len(integers)) for n, integers in part])
                sums.append(_running_sums([integers for _, integers in part], powers))
        running = iter(torch.cat(sums).tolist())
        for slices in lengths:
            start = before = 0
            for (index, count), total in zip(slices, running, strict=False):
                # The powers move from the slice's position in the part to its position in its tensor.
                values[index] += (total - before) * pow(BASE, done[index] - start, MODULUS)
                done[index] += count
                start += count
                before = total
    return values


def _running_sums(slices: list[torch.Tensor], powers: torch.Tensor) -> torch.Tensor:
    """Return the polynomial of the concatenated slices up to the end of each slice: i64[slices]."""
    if len(slices) == 1:
        return (slices[0] * powers[: len(slices[0])]).sum().view(1)
    ends = list(accumulate(map(len, slices)))
    running = (torch.cat(slices) * powers[: ends[-1]]).cumsum_(0)
    return torch.stack([running[end - 1] for end in ends])


def checksum(tensors: Sequence[torch.Tensor]) -> torch.Tensor:
    """Return one checksum for all tensors: i64, on the CPU."""
    return checksums([checksums(tensors)])[0]


def _integer_type(tensor: torch.Tensor) -> torch.dtype:
    return INTEGERS.get(tensor.element_size(), torch.int32)


def _integer_count(tensor: torch.Tensor) -> int:
    return tensor.nbytes // _integer_type(tensor).itemsize


def _integers(tensor: torch.Tensor) -> torch.Tensor:
    return flat_view(tensor.resolve_conj().contiguous()).view(_integer_type(tensor))


def encode(value: Any) -> torch.Tensor:
    """Serialize `value` to a u8 tensor. NumPy scalars, such as a learning rate from `np.cos`, become Python scalars.

    Raises ExchangeError (RX0653) if the object has a value that `decode` would refuse.
    """
    file = io.BytesIO()
    torch.save(tree_map_only(np.generic, lambda number: number.item(), value), file)
    if refused := torch.serialization.get_unsafe_globals_in_checkpoint(io.BytesIO(file.getvalue())):
        raise ExchangeError(
            "RX0653",
            f"an optimizer or an object of `state=` holds a {min(refused)}, which is not safe to load",
            "let state_dict() return numbers, strings and tensors only, in lists and dictionaries",
        )
    return torch.frombuffer(bytearray(file.getvalue()), dtype=torch.uint8)


def decode(encoded: torch.Tensor) -> Any:
    return torch.load(io.BytesIO(encoded.numpy().tobytes()), map_location="cpu", weights_only=True)


@contextmanager
def received_from(rank: int) -> Iterator[None]:
    """Convert an error in the block to a CollectiveError that reports a malformed object from worker `rank`."""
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
    """Receive an object. Raises CollectiveError if the connection fails, or the object is malformed or too large."""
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


def receive_each(tensors: Iterable[torch.Tensor], rank: int, groups: ProcessGroups) -> Iterator[torch.Tensor]:
    """Receive into each tensor, and yield it when it has arrived. Raises CollectiveError if the connection fails.

    Gloo sends a message only after its receive has begun. So RECEIVES_AHEAD receives begin early, and fill a long link.
    """
    remaining, begun = iter(tensors), deque[tuple[torch.Tensor, dist.Work]]()
    while True:
        try:
            for tensor in islice(remaining, RECEIVES_AHEAD - len(begun)):
                begun.append((tensor, groups.control.recv([tensor], rank, BYTES_TAG)))
        except RuntimeError as error:
            raise CollectiveError(str(error)) from error
        if not begun:
            return
        groups.collective(lambda: begun[0][1], sent=0, peer=rank)
        yield begun.popleft()[0]


@contextmanager
def own_calls(workers: dist.ProcessGroup) -> Iterator[None]:
    """Don't count the calls that relaxc makes within the block, over the user's group."""
    global _own_calls, _entered_blocks, _left_blocks  # noqa: PLW0603 - torch's counters belong to the process too
    before = count_user_calls(workers)
    _entered_blocks += 1
    try:
        yield
        _own_calls += count_user_calls(workers) - before
    finally:
        _left_blocks += 1


def count_from_other_thread(workers: dist.ProcessGroup | None) -> int | None:
    """Return `count_user_calls` with `of_all`, or None during `own_calls`, when the count includes relaxc's calls."""
    left_before = _left_blocks
    count = count_user_calls(workers, of_all=True)
    return count if _entered_blocks == left_before else None


def count_user_calls(workers: dist.ProcessGroup | None, of_all: bool = False) -> int:
    """Return the number of collective calls so far, over all process groups that have another member of `workers`.

    The plan's own groups are unknown to torch.distributed, and the groups of FSDP stay within one worker, so their
    calls don't count. With `of_all`, only groups that have all `workers` count, so the workers can compare the result.
    """
    groups = dict(ranks_by_group())
    members = groups.get(workers or dist.group.WORLD)  # type: ignore[arg-type]
    if members is None:  # A plan may outlive its process group, also if the script has initialized a new one.
        return 0
    others = set(members) - {dist.get_rank()}
    count = -_own_calls
    for group, ranks in groups.items():
        if dist.get_rank() in ranks and (others.issubset(ranks) if of_all else not others.isdisjoint(ranks)):
            count += count_calls(group)
    return count
