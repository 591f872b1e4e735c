"""Streaming DiLoCo (Douillard et al. 2025): the mean change of a fragment is applied `late` iterations after it is
sent.

The anchor takes a step of torch's SGD, and the weights move part of the way to the anchor. Each parameter is a fragment
with its own offset. Contributions and their mean are encoded in 4 bits, each with error feedback.
"""

from collections.abc import Iterator

import torch
from references.harness.codes import quadratic
from references.harness.means import Squeeze
from references.harness.team import Given, Team, step_alone

SETTINGS = {"period": 7, "late": 3}


def rule(team: Team, given: Given, period: int, late: int, keep: float = 0.5) -> Iterator[None]:
    anchor = torch.nn.Parameter(team[0].weight.clone())
    outer = torch.optim.SGD([anchor], 0.7, momentum=0.9, nesterov=True)
    squeeze, in_flight = Squeeze(quadratic, route="auto"), {}
    for t in range(1, 10**6):
        step_alone(team)
        if (t + given.stagger_offset(period)) % period == 0:
            in_flight[t + late] = squeeze.mean([anchor.detach() - w.weight for w in team])
        if t in in_flight:
            anchor.grad = in_flight.pop(t)
            outer.step()
            for worker in team:
                worker.weight = keep * worker.weight + (1 - keep) * anchor.detach()
        yield
