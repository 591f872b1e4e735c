"""Dion (Ahn et al. 2025), in its form for one worker, which gets the mean gradient G of a matrix X with m rows and n
columns: B = M + G; P = orthogonalised(B Q); R = B' P; M = B - (1 - mu) P R'; Q = R with columns of length 1;
X = (1 - lr decay) X - lr sqrt(m / n) P Q'. The rank is a quarter of the shorter side. Vectors take steps of SGD."""

from collections.abc import Iterator
from math import ceil, sqrt

from references import allreduce
from references.harness.team import MATRICES, Given, Team, average, place
from references.powersgd import orthogonalised

SHAPES = MATRICES
MOMENTUM = 0
DECAY = 0.01


def rule(team: Team, given: Given, mu: float = 0.95) -> Iterator[None]:
    x = team[0].weight
    if x.ndim != 2:
        yield from allreduce.rule(team, given)
    m, n = x.shape
    rank = ceil(min(m, n) / 4)
    q, momentum = given.normal(n * rank).view(n, rank), 0 * x
    while True:
        b = momentum + average([w.gradient for w in team])
        p = orthogonalised(b @ q)
        r = b.T @ p
        momentum = b - (1 - mu) * p @ r.T
        q = r / r.norm(dim=0)
        x = (1 - team[0].rate * DECAY) * x - team[0].rate * sqrt(m / n) * p @ q.T
        place(team, [x] * len(team))
        yield
