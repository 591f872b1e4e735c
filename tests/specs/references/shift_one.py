"""Bagua's shift_one: D-PSGD with one peer. In step s of n workers, r < n / 2 pairs with (s + r) mod (n / 2) + n / 2."""

from collections.abc import Iterator

import torch
from references import dpsgd
from references.harness.team import Given, Team


def rule(team: Team, given: Given) -> Iterator[None]:
    n = len(team)
    if n % 2 == 0:  # the rule for an odd number of workers is not published
        for s in range(n):
            expected = torch.eye(n, dtype=torch.float64) / 2
            for r in range(n // 2):
                peer = (s + r) % (n // 2) + n // 2
                expected[r, peer] = expected[peer, r] = 0.5
            assert torch.equal(given.matrix(s), expected)
    return dpsgd.rule(team, given)
