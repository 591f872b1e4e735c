"""Matrices use 2 bits with error feedback that fades. Other parameters use the exact mean."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial

from references import allreduce, double_squeeze
from references.harness.codes import two_means
from references.harness.team import Given, Team


def rule(team: Team, given: Given) -> Iterator[None]:
    if team[0].weight.ndim < 2:
        return allreduce.rule(team, given)
    return double_squeeze.rule(team, given, partial(two_means, block=48), route="auto", keep=0.75)
