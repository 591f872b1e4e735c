"""The rule of late_rounds with shorter rounds."""

from __future__ import annotations

from collections.abc import Iterator

from references import late_rounds
from references.harness.team import Given, Team


def rule(team: Team, given: Given) -> Iterator[None]:
    return late_rounds.rule(team, given, period=8, late=4, keep=0.85, rate=0.9, momentum=0.6)
