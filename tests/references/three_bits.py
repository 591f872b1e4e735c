"""Matrices use 3 bits, and other parameters 8 bits. Contributions and mean have capped error feedback."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial

from references import double_squeeze
from references.harness.codes import minmax, quadratic
from references.harness.team import Given, Team


def rule(team: Team, given: Given) -> Iterator[None]:
    code, block = (partial(minmax, 8), 512) if team[0].weight.ndim < 2 else (partial(quadratic, bits=3), 32)
    return double_squeeze.rule(team, given, code, route="auto", cap_block=block)
