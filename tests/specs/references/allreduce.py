"""Data-parallel SGD: every worker steps with the mean gradient."""

from collections.abc import Iterator

from references.harness.team import Given, Team, average, step_with


def rule(team: Team, given: Given) -> Iterator[None]:
    while True:
        step_with(team, average([w.gradient for w in team]))
        yield
