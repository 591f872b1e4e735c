"""RelaySGD (Vogels et al. 2021), computed from a history of all workers instead of with messages.

x_i is the mean of all x_j after their local step, each from d - 1 iterations ago, where d is the distance from j to i.
The worker's own value is the current one. The initial weights replace values from before the first iteration.
"""

from __future__ import annotations

from collections.abc import Iterator

from references.harness.team import Given, Team
from torch import Tensor


def rule(team: Team, given: Given) -> Iterator[None]:
    n = len(team)
    apart = distances(given.matrix(0))
    first = [worker.weight.clone() for worker in team]
    history: list[list[Tensor]] = []
    for t in range(10**6):
        for worker in team:
            worker.step(worker.gradient)
        history.append([worker.weight.clone() for worker in team])
        for i, worker in enumerate(team):
            total = history[t][i]
            for j in (j for j in range(n) if j != i):
                age = apart[i][j] - 1
                total = total + (history[t - age][j] if t >= age else first[i])
            worker.weight = total / n
        yield


def distances(matrix: Tensor) -> list[list[int]]:
    """Return the distances between all workers (Floyd-Warshall). Each nonzero entry of the matrix is an edge."""
    n = len(matrix)
    apart = [[0 if i == j else 1 if matrix[i, j] else n for j in range(n)] for i in range(n)]
    for k in range(n):
        for i in range(n):
            for j in range(n):
                apart[i][j] = min(apart[i][j], apart[i][k] + apart[k][j])
    return apart
