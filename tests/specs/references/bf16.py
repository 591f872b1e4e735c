"""Gradients and their mean are rounded to bfloat16, which has 8 significant bits."""

from collections.abc import Iterator

from references.harness.codes import cast
from references.harness.means import coded_gradients
from references.harness.team import Given, Team


def rule(team: Team, given: Given) -> Iterator[None]:
    return coded_gradients(team, lambda x: cast(8, 2**-133, x), route="auto")
