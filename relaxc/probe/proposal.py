"""Proposes a topology that uses the fast links of a network whose links differ."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise, permutations
from math import sqrt

from relaxc.planner.cost.network import Network
from relaxc.probe.network import MESSAGE
from relaxc.units import format_seconds

TWICE = 2.0
ALL_ORDERS_UP_TO = 8
Order = Sequence[int]


def propose(network: Network, workers: int) -> list[str]:
    """Lines of advice for the user. Empty if no link is twice as slow as another one."""
    cost = costs(network, workers)
    links = {(i, j): cost[i][j] for i in range(workers) for j in range(i)}
    if len(links) < 2 or max(links.values()) <= TWICE * min(links.values()):
        return []
    slow, fast = (pick(links, key=links.__getitem__) for pick in (max, min))
    quick = (
        f"a message of {MESSAGE >> 10} KB takes {format_seconds(links[fast])} between workers {fast[1]} and {fast[0]}"
    )
    lines = [f"{quick}, and {format_seconds(links[slow])} between {slow[1]} and {slow[0]}"]
    local_size = fast_groups(cost)
    return lines + (_hierarchy(local_size) if local_size else _ring(cost))


def costs(network: Network, workers: int) -> list[list[float]]:
    """Seconds of a message between each pair of workers, in the slower direction."""
    direction = [[0.0 if i == j else network.between(i, j).at(MESSAGE) for j in range(workers)] for i in range(workers)]
    return [[max(direction[i][j], direction[j][i]) for j in range(workers)] for i in range(workers)]


def fast_groups(cost: Sequence[Sequence[float]]) -> int:
    """The n for which the fast links are exactly the links within groups of n successive workers. 0 if there is
    none."""
    workers = len(cost)
    links = [cost[i][j] for i in range(workers) for j in range(i)]
    border = sqrt(min(links) * max(links))
    for n in range(2, workers):
        matches = ((cost[i][j] < border) == (i // n == j // n) for i in range(workers) for j in range(i))
        if workers % n == 0 and all(matches):
            return n
    return 0


def _hierarchy(local_size: int) -> list[str]:
    inner = f"inner = {local_size}"
    return [
        f"the fast links are within groups of {local_size} successive workers, so most data should use them:",
        f"  route = hierarchy({inner}) for a mean, topology = hierarchy(ring, {inner}) for a mix",
    ]


def _ring(cost: Sequence[Sequence[float]]) -> list[str]:
    order = best_ring(cost)
    by_rank, best = slowest(range(len(cost)), cost), slowest(order, cost)
    if len(cost) < 4:
        return ["a ring of three workers uses all links"]
    if best > 0.9 * by_rank:
        time = format_seconds(by_rank)
        return [f"no ring avoids the slow links: topology = ring in rank order is as good, {time} a message"]
    edges = [f"  {a} {b}" for a, b in pairwise([*order, order[0]])]
    ring = f"the slowest link of a ring in rank order takes {format_seconds(by_rank)} a message"
    return [
        f"{ring}; in the order {' '.join(map(str, order))} it takes {format_seconds(best)}:",
        '  topology = edges("ring.edges"), with these lines in ring.edges:',
        *edges,
    ]


def slowest(order: Order, cost: Sequence[Sequence[float]]) -> float:
    """Seconds of a message over the slowest link of a ring."""
    return max(cost[a][b] for a, b in pairwise([*order, order[0]]))


def best_ring(cost: Sequence[Sequence[float]]) -> tuple[int, ...]:
    """The ring whose slowest link is fastest, and among these the one whose links are fastest in total.

    With more than 8 workers this is a local search, which may miss the best ring: it starts with the ring of nearest
    neighbours, and reverses parts of it (2-opt).
    """
    workers = len(cost)
    if workers <= ALL_ORDERS_UP_TO:
        return min(((0, *rest) for rest in permutations(range(1, workers))), key=lambda order: _cost_of(order, cost))
    order = _nearest(cost)
    while (better := _reversed(order, cost)) is not None:
        order = better
    return order


def _cost_of(order: Order, cost: Sequence[Sequence[float]]) -> tuple[float, float]:
    links = [cost[a][b] for a, b in pairwise([*order, order[0]])]
    return max(links), sum(links)


def _nearest(cost: Sequence[Sequence[float]]) -> tuple[int, ...]:
    order, left = [0], set(range(1, len(cost)))
    while left:
        order.append(min(left, key=lambda worker: (cost[order[-1]][worker], worker)))
        left.remove(order[-1])
    return tuple(order)


def _reversed(order: tuple[int, ...], cost: Sequence[Sequence[float]]) -> tuple[int, ...] | None:
    """The best ring that differs by one reversed part. None if `order` is better."""
    count = len(order)
    rings = (
        (*order[:start], *reversed(order[start:end]), *order[end:])
        for start in range(1, count - 1)
        for end in range(start + 2, count + 1)
    )
    best = min(rings, key=lambda ring: _cost_of(ring, cost))
    return best if _cost_of(best, cost) < _cost_of(order, cost) else None
