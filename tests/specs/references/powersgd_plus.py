"""PowerSGD+ (Xie et al. 2025), rank 4. Worker i has D_i = g_i + e_i. In every tau-th iteration P holds the first left
singular vectors of mean(D_i), and otherwise P = orthogonalised(mean(D_i Q)). Then Q_i = D_i' P, Q = mean(Q_i) and
e_i = D_i - P Q_i'. All workers apply P Q'. Vectors are averaged in full."""

from collections.abc import Iterator

import torch
from references import allreduce
from references.harness.team import Given, Team, average, step_with
from references.powersgd import orthogonalised

SHAPES = ((12, 17), (7,), (17, 12), (1, 1))
"""The singular values of a larger random matrix lie so close together that its SVD magnifies rounding errors."""
SETTINGS = {"period": 4}
RANK = 4


def rule(team: Team, given: Given, period: int) -> Iterator[None]:
    if team[0].weight.ndim < 2:
        yield from allreduce.rule(team, given)
    errors, q = [0 * w.weight for w in team], None
    for t in range(10**6):
        wanted = [w.gradient + e for w, e in zip(team, errors, strict=True)]
        if t % period == 0:
            p = torch.linalg.svd(average(wanted)).U[:, : min(RANK, *wanted[0].shape)]
        else:
            p = orthogonalised(average([d @ q for d in wanted]))
        own = [d.T @ p for d in wanted]
        q = average(own)
        errors = [d - p @ q_i.T for d, q_i in zip(wanted, own, strict=True)]
        step_with(team, p @ q.T)
        yield
