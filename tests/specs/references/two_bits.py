"""Matrices use 2.5 bits, and other parameters 8 bits. Contributions and mean have capped error feedback.

The problem has no embedding.
"""

from collections.abc import Iterator
from functools import partial

from references import double_squeeze
from references.harness.fitted import BLOCK, fitted
from references.harness.team import MATRICES, Given, Team

SHAPES = MATRICES


def rule(team: Team, given: Given) -> Iterator[None]:
    code = partial(fitted, bits=8 if team[0].weight.ndim < 2 else 2.5)
    return double_squeeze.rule(team, given, code, route="auto", cap_block=BLOCK, holds_zeros=True)
