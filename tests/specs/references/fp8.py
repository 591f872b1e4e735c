"""Gradients and their mean are rounded to floats of 8 bits (E4M3), each with capped error feedback."""

from collections.abc import Iterator

from references import double_squeeze
from references.harness.codes import fp8
from references.harness.team import Given, Team


def rule(team: Team, given: Given) -> Iterator[None]:
    return double_squeeze.rule(team, given, fp8, route="auto", cap_block=512)
