"""LOSCAR-SGD (Maziane et al. 2026): workers average random coordinates y of their weights x. The result is applied to
these coordinates `late` steps later, as x += mean(y) - y."""

from collections.abc import Iterator

from references.harness.kept import only
from references.harness.team import MATRICES, Given, Team, average, step_alone

SHAPES = MATRICES
SETTINGS = {"period": 5, "late": 2}


def rule(team: Team, given: Given, period: int, late: int, block: int = 10) -> Iterator[None]:
    corrections = {}
    for t in range(1, 10**6):
        step_alone(team)
        if t % period == 0:
            drawn = [only(given.chosen(t - 1, block), w.weight) for w in team]
            corrections[t + late] = [average(drawn) - own for own in drawn]
        for worker, correction in zip(team, corrections.pop(t, []), strict=False):
            worker.weight = worker.weight + correction
        yield
