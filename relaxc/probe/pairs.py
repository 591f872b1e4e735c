"""Chooses the pairs of workers whose link is measured, and which pairs are measured at the same time."""

from __future__ import annotations

from collections.abc import Sequence

Pair = tuple[int, int]
"""(sender, receiver)."""
ALONE_UP_TO = 8
"""Up to this number of workers, one pair is measured at a time. With more, pairs without a common worker run
together."""


def rounds(workers: int, per_machine: int) -> list[list[Pair]]:
    """The pairs to measure in each round, both directions of a link in different rounds.

    With many workers, not all pairs are measured. The first worker of each node stands for its node, and the first two
    for the links within the node.
    """
    if workers <= ALONE_UP_TO:
        return [[(s, r)] for s in range(workers) for r in range(workers) if s != r]
    result = [_both_ways(matching) for matching in tournament(range(0, workers, per_machine))]
    if per_machine > 1:
        result.append(_both_ways([(first, first + 1) for first in range(0, workers, per_machine)]))
    return [direction for matching in result for direction in matching]


def _both_ways(matching: Sequence[Pair]) -> tuple[list[Pair], list[Pair]]:
    return list(matching), [(r, s) for s, r in matching]


def tournament(players: Sequence[int]) -> list[list[Pair]]:
    """Rounds in which each player meets each other once, and plays at most once in a round (the circle method)."""
    circle: list[int | None] = [*players, *([None] if len(players) % 2 else [])]
    rounds = []
    for _ in range(len(circle) - 1):
        half = len(circle) // 2
        pairs = zip(circle[:half], reversed(circle[half:]), strict=True)
        rounds.append([(a, b) for a, b in pairs if a is not None and b is not None])
        circle = [circle[0], circle[-1], *circle[1:-1]]
    return rounds


def same_machine(pair: Pair, per_machine: int) -> bool:
    return pair[0] // per_machine == pair[1] // per_machine
