"""Overlap SGP (Assran et al. 2019, algorithm 2): the value and mass that are sent in iteration k are added in iteration
k + late. A worker's own part is not delayed."""

from collections import deque
from collections.abc import Iterator

from references.harness.team import Given, Team
from torch import Tensor


def rule(team: Team, given: Given, late: int = 1) -> Iterator[None]:
    n = len(team)
    values, masses = [worker.weight.clone() for worker in team], [1.0] * n
    in_flight: list[deque[tuple[int, Tensor, float]]] = [deque() for _ in team]
    for k in range(10**6):
        for i, worker in enumerate(team):
            before = worker.weight
            worker.step(worker.gradient)
            values[i] = values[i] + (worker.weight - before)
        matrix = given.matrix(k)
        for i in range(n):
            others = [j for j in range(n) if j != i]
            sent = sum((matrix[i, j] * values[j] for j in others), 0 * values[i])
            in_flight[i].append((k + late, sent, sum(float(matrix[i, j]) * masses[j] for j in others)))
        for i, worker in enumerate(team):
            values[i], masses[i] = matrix[i, i] * values[i], float(matrix[i, i]) * masses[i]
            while in_flight[i] and in_flight[i][0][0] == k:
                _, value, mass = in_flight[i].popleft()
                values[i], masses[i] = values[i] + value, masses[i] + mass
            worker.weight = values[i] / masses[i]
        yield
