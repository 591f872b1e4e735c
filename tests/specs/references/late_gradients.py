"""The mean gradient is encoded in 4 bits and applied one iteration later. The optimizer updates the trained weights,
and gradients are computed at weights that are a lead ahead of them."""

from __future__ import annotations

from collections.abc import Iterator

import torch
from references.harness.codes import quadratic
from references.harness.means import Squeeze
from references.harness.team import Given, Team, place, step_with


def rule(team: Team, given: Given) -> Iterator[None]:
    squeeze, in_flight = Squeeze(quadratic, route="auto"), []
    trained, lead = team[0].weight, torch.zeros_like(team[0].weight)
    while True:
        in_flight.append(squeeze.mean([w.gradient for w in team]))
        place(team, [trained] * len(team))
        if len(in_flight) > 1:
            step_with(team, in_flight.pop(0))
        update = team[0].weight - trained
        trained, lead = trained + update, 4 * update - lead / 2
        place(team, [trained + lead] * len(team))
        yield
