"""Matrices use 4 bits with capped error feedback for contributions and mean. Other parameters use the exact mean."""

from __future__ import annotations

from collections.abc import Iterator

from references import allreduce, double_squeeze
from references.harness.codes import quadratic
from references.harness.team import Given, Team


def rule(team: Team, given: Given) -> Iterator[None]:
    if team[0].weight.ndim < 2:
        return allreduce.rule(team, given)
    return double_squeeze.rule(team, given, quadratic, route="auto", cap_block=32)
