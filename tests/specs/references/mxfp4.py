"""Gradients and their mean are rounded to MXFP4, each with capped error feedback."""

from collections.abc import Iterator

from references import double_squeeze
from references.harness.codes import mxfp4
from references.harness.team import Given, Team


def rule(team: Team, given: Given) -> Iterator[None]:
    return double_squeeze.rule(team, given, mxfp4, route="auto", cap_block=32)
