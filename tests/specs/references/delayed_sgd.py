"""The mean gradient of an iteration is applied `late` iterations later (Agarwal and Duchi 2011)."""

from collections.abc import Iterator

from references.harness.team import Given, Team, average, step_with


def rule(team: Team, given: Given, late: int = 1) -> Iterator[None]:
    in_flight = []
    while True:
        in_flight.append(average([w.gradient for w in team]))
        if len(in_flight) > late:
            step_with(team, in_flight.pop(0))
        yield
