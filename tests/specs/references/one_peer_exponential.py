"""Ying et al. 2021: adapt then combine. A worker averages with the peer at distance 1, 2, 4, ... in turn."""

from collections.abc import Iterator

import torch
from references import dpsgd_atc
from references.harness.team import Given, Team


def rule(team: Team, given: Given) -> Iterator[None]:
    n = len(team)
    turns = max(1, (n - 1).bit_length())
    for t in range(2 * turns if n > 1 else 0):
        expected = torch.eye(n, dtype=torch.float64) / 2
        for r in range(n):
            expected[r, (r + 2 ** (t % turns)) % n] += 0.5
        assert torch.equal(given.matrix(t), expected)
    return dpsgd_atc.rule(team, given)
