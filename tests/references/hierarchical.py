"""Full precision within a node, and 8-bit min-max between nodes (as in Bagua, Gan et al. 2021).

Each node's sum is encoded with error feedback. The mean over the nodes is encoded again before it is sent back.
"""

from __future__ import annotations

from collections.abc import Iterator

from references.harness.codes import minmax
from references.harness.team import Given, Team, step_with
from torch import Tensor


def rule(team: Team, given: Given, inner: int = 1) -> Iterator[None]:
    """`inner` is the local size."""
    machines = [team[first : first + inner] for first in range(0, len(team), inner)]
    lost = [0 * team[0].weight for _ in machines]
    while True:
        sums = [total([worker.gradient for worker in machine]) for machine in machines]
        if len(machines) == 1:
            mean = sums[0] * (1 / len(team))
        else:
            wanted = [s + kept for s, kept in zip(sums, lost, strict=True)]
            sent = [minmax(8, w) for w in wanted]
            lost = [w - s for w, s in zip(wanted, sent, strict=True)]
            mean = minmax(8, total(sent) * (1 / len(team)))
        step_with(team, mean)
        yield


def total(values: list[Tensor]) -> Tensor:
    return sum(values[1:], values[0])
