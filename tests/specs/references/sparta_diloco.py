"""SPARTA (Beton et al. 2025) in each step, and DiLoCo (Douillard et al. 2023) on top. The outer optimizer is torch's
own."""

from collections.abc import Iterator

import torch
from references.harness.kept import only
from references.harness.team import MATRICES, Given, Team, average, place, step_alone

SHAPES = MATRICES
SETTINGS = {"period": 5}


def rule(team: Team, given: Given, period: int, block: int = 200) -> Iterator[None]:
    anchor = torch.nn.Parameter(team[0].weight.clone())
    outer = torch.optim.SGD([anchor], 0.7, momentum=0.9, nesterov=True)
    for t in range(1, 10**6):
        step_alone(team)
        drawn = [only(given.chosen(t - 1, block), w.weight) for w in team]
        mean = average(drawn)
        place(team, [w.weight - own + mean for w, own in zip(team, drawn, strict=True)])
        if t % period == 0:
            anchor.grad = average([anchor.detach() - w.weight for w in team])
            outer.step()
            place(team, [anchor.detach().clone()] * len(team))
        yield
