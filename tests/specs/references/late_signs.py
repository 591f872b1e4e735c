"""The rule of late_updates with a period of 4, and with signs that are scaled to the mean magnitude of a block."""

from collections.abc import Iterator

from references import late_updates
from references.harness.codes import scaled_signs
from references.harness.team import Given, Team


def rule(team: Team, given: Given) -> Iterator[None]:
    return late_updates.rule(team, given, period=4, code=scaled_signs)
