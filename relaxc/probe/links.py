"""Times messages between pairs of workers, and all-reduces, for different sizes.

Each time is a median over repetitions. A repetition measures all sizes once, so that a short disturbance of the network
affects all of them.

Before each message that is timed, another one is sent. Links are busy in training, too: on an idle link, the buffers of
switches let a first burst through at once, and short messages would seem to take no time.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from statistics import median

import torch
import torch.distributed as dist

from relaxc.planner.cost.network import NUMBERS_OF_CONNECTIONS
from relaxc.probe.pairs import Pair

SIZES = tuple(1024 * 4**k for k in range(7))
"""1 KB to 4 MB."""
MIN_REPEATS, MAX_REPEATS = 3, 15
"""The least and the largest number of repetitions."""
SHARE = 16
"""No larger size is measured once a message takes more than 1 / 16 of the time for all: the next one takes 4 times
as long."""
BULK = 1 << 18
"""Bytes of the message that makes a link busy: more than the buffers of switches let through at once."""
NO_MORE = 0
"""Sent in place of a size when the measurement of a pair is over."""

Times = dict[int, float]
"""Seconds by message size in bytes."""


def measured(seconds: float, once: Callable[[int], float], clock: Callable[[], float] = time.perf_counter) -> Times:
    """Measure all sizes for about `seconds`. `once(size)` sends a message and returns its time."""
    times: dict[int, list[float]] = {}
    sizes: list[int] = []
    began = clock()
    for size in _sizes(times, seconds):
        times[size] = [once(size)]
        sizes.append(size)
    for repetition in range(1, MAX_REPEATS):
        if repetition >= MIN_REPEATS and (clock() - began) * (repetition + 1) / repetition > seconds:
            break
        for size in sizes:
            times[size].append(once(size))
    return {size: median(values) for size, values in times.items()}


def _sizes(times: Mapping[int, list[float]], seconds: float) -> Iterator[int]:
    """Sizes from small to large, until a message takes too long."""
    for size in SIZES:
        yield size
        if times[size][0] > seconds / SHARE:
            return


def with_background_traffic(message: Callable[[int], float], seconds: float) -> Callable[[int], float]:
    """`message`, preceded by another one of BULK bytes, or fewer on a slow link, so that the link is busy."""
    message(SIZES[0])  # the first message also opens the connection
    time = message(BULK)
    bulk = max(1, int(BULK * min(1.0, seconds / (4 * SHARE) / time)))

    def once(size: int) -> float:
        message(bulk)
        return message(size)

    return once


# --- pairs


def send(pair: Pair, seconds: float) -> Times:
    """Time messages from pair[0], which calls this, to pair[1], which calls `receive` and answers each of them.

    The time of the answer is subtracted.
    """
    receiver = pair[1]

    def message(size: int) -> float:
        _announce(receiver, size)
        payload = torch.zeros(size, dtype=torch.uint8)
        start = time.perf_counter()
        dist.send(payload, receiver)
        _answered(receiver)
        return time.perf_counter() - start

    once = with_background_traffic(message, seconds)
    answer = median(message(1) for _ in range(MIN_REPEATS * 3)) / 2
    times = measured(seconds, once)
    _announce(receiver, NO_MORE)
    return {size: max(time - answer, time / 2) for size, time in times.items()}


def receive(pair: Pair) -> None:
    """The part of the receiver in `send`."""
    sender = pair[0]
    size = torch.zeros(1, dtype=torch.int64)
    while True:
        dist.recv(size, sender)
        if int(size) == NO_MORE:
            return
        dist.send(torch.zeros(1, dtype=torch.uint8), sender)
        dist.recv(torch.empty(int(size), dtype=torch.uint8), sender)
        dist.send(torch.zeros(1, dtype=torch.uint8), sender)


def _announce(receiver: int, size: int) -> None:
    dist.send(torch.tensor([size]), receiver)
    if size != NO_MORE:
        _answered(receiver)


def _answered(receiver: int) -> None:
    dist.recv(torch.empty(1, dtype=torch.uint8), receiver)


# --- all-reduces


def all_reduces(seconds: float) -> Times:
    """Time all-reduces of f32 tensors. All workers return the times of the slowest one, so they measure the same
    sizes."""

    def reduction(size: int) -> float:
        buffer = torch.zeros(max(1, size // 4))
        dist.barrier()
        start = time.perf_counter()
        dist.all_reduce(buffer)
        return _reduced(time.perf_counter() - start, dist.ReduceOp.MAX)

    return measured(seconds, with_background_traffic(reduction, seconds), SharedClock())


# --- several connections


Shares = dict[int, float]
"""Maps a number of TCP connections between two workers to the time of a message relative to one connection."""


def connection_shares(seconds: float) -> Shares:
    """Time all-reduces over different numbers of connections.

    Each process group has connections of its own, so a buffer is divided between several groups. All workers return the
    same shares.
    """
    groups = [dist.group.WORLD, *(dist.new_group() for _ in range(NUMBERS_OF_CONNECTIONS[-1] - 1))]

    def reduction(count: int, elements: int) -> float:
        parts = torch.zeros(elements).tensor_split(count)
        dist.barrier()
        start = time.perf_counter()
        works = [dist.all_reduce(part, group=group, async_op=True) for part, group in zip(parts, groups, strict=False)]
        for work in works:
            assert work is not None
            work.wait()
        return _reduced(time.perf_counter() - start, dist.ReduceOp.MAX)

    for count in NUMBERS_OF_CONNECTIONS:
        reduction(count, BULK // 4)  # opens the connections
    rounds = MIN_REPEATS * len(NUMBERS_OF_CONNECTIONS)
    elements = int(BULK // 4 * max(1.0, min(64.0, seconds / rounds / reduction(1, BULK // 4))))
    times = [[reduction(count, elements) for count in NUMBERS_OF_CONNECTIONS] for _ in range(MIN_REPEATS)]
    return {count: median(row[n] / row[0] for row in times) for n, count in enumerate(NUMBERS_OF_CONNECTIONS)}


def segments() -> tuple[int, int]:
    """The TCP segments that this machine has sent so far, and how many of them it has sent again."""
    names, values = (
        line.split() for line in Path("/proc/net/snmp").read_text().splitlines() if line.startswith("Tcp:")
    )
    counts = dict(zip(names, values, strict=True))
    return int(counts["OutSegs"]), int(counts["RetransSegs"])


def lost_share(before: tuple[int, int]) -> float:
    """The share of the segments since `before`, a result of `segments()`, that all machines had to send again."""
    sent, again = (now - then for now, then in zip(segments(), before, strict=True))
    return _reduced(again, dist.ReduceOp.SUM) / max(_reduced(sent, dist.ReduceOp.SUM), 1.0)


# --- processor time of a message


def cpu_seconds_per_message(seconds: float) -> Times:
    """The processor time that a message takes at each end: the mean over all workers, which send in a ring."""
    processor: dict[int, list[float]] = {}

    def message(size: int) -> float:
        dist.barrier()
        start, processor_start = time.perf_counter(), time.process_time()
        ring_message(size)
        busy, elapsed = time.process_time() - processor_start, time.perf_counter() - start
        processor.setdefault(size, []).append(_reduced(busy, dist.ReduceOp.SUM) / dist.get_world_size() / 2)
        return _reduced(elapsed, dist.ReduceOp.MAX)

    measured(seconds, with_background_traffic(message, seconds), SharedClock())
    return {size: median(values) for size, values in processor.items() if size in SIZES and len(values) >= MIN_REPEATS}


def ring_message(size: int) -> None:
    """Send a message to the next worker, and receive one from the previous worker."""
    rank, count = dist.get_rank(), dist.get_world_size()
    received = dist.irecv(torch.empty(size, dtype=torch.uint8), (rank - 1) % count)
    sent = dist.isend(torch.empty(size, dtype=torch.uint8), (rank + 1) % count)
    for work in (received, sent):
        assert work is not None
        work.wait()


def _reduced(value: float, operation: dist.ReduceOp.RedOpType) -> float:
    tensor = torch.tensor([value], dtype=torch.float64)
    dist.all_reduce(tensor, op=operation)
    return float(tensor)


class SharedClock:
    """The clock of rank 0. All workers read the same time, so that they stop measuring together."""

    def __call__(self) -> float:
        now = torch.tensor([time.perf_counter()], dtype=torch.float64)
        dist.broadcast(now, 0)
        return float(now)
