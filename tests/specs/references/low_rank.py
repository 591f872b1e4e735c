"""PowerSGD (Vogels et al. 2019) with both factors in 4 bits, and a tenth of the shorter side as the rank. Worker i
has M_i = g_i + e_i. P = orthogonalised(coded_mean(M_i Q)); Q_i = M_i' P; R = coded_mean(Q_i); e_i = M_i - P Q_i'. All
workers apply P R', and the next Q is R with columns of length 1. Other tensors travel as in two_bits.

If |g_i| has fallen by a factor f above 2, e_i is first multiplied by (2 / f)^2. A row of Q stays where R has only
zeros. This problem has no row or column without a gradient; test_zeros_and_spikes.py has these."""

from collections.abc import Iterator
from functools import partial
from math import ceil

from references import two_bits
from references.harness.fitted import fitted
from references.harness.means import coded_mean
from references.harness.team import Given, Team, step_with
from references.powersgd import orthogonalised

SHAPES = ((70, 41), (7,), (40, 30), (33, 32, 2), (32, 4, 3, 3))
"""A matrix, a vector, a thin matrix, a stack of experts and a convolution."""


def rule(team: Team, given: Given) -> Iterator[None]:
    shape = team[0].weight.shape
    rows, columns = shape[0], shape[1:].numel()
    if len(shape) == 3 or min(rows, columns) < 32:
        yield from two_bits.rule(team, given)
    mean = partial(coded_mean, partial(fitted, bits=4), route="auto")
    rank = ceil(min(rows, columns) / 10)
    q, errors = given.normal(columns * rank).view(columns, rank), [0] * len(team)
    sizes = [w.gradient.norm() for w in team]
    while True:
        before, sizes = sizes, [w.gradient.norm() for w in team]
        errors = [e * min(1, 2 * new / old) ** 2 for e, new, old in zip(errors, sizes, before, strict=True)]
        wanted = [w.gradient.view(rows, columns) + e for w, e in zip(team, errors, strict=True)]
        p = orthogonalised(mean([m @ q for m in wanted]))
        own = [m.T @ p for m in wanted]
        r = mean(own)
        errors = [m - p @ q_i.T for m, q_i in zip(wanted, own, strict=True)]
        q = (r / r.norm(dim=0)).where(r.any(1, keepdim=True), q)
        step_with(team, (p @ r.T).view(shape))
        yield
