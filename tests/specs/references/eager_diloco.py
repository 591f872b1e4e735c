"""Eager DiLoCo (Kale et al. 2025): the outer gradient of a worker is the mean of its own change in this round and the
other workers' changes in the previous round. The outer optimizer is torch's own."""

from collections.abc import Iterator

import torch
from references.harness.team import Given, Team, average, step_alone

SETTINGS = {"period": 5, "late": 4}


def rule(team: Team, given: Given, period: int, late: int) -> Iterator[None]:
    anchors = [torch.nn.Parameter(w.weight.clone()) for w in team]
    outer = [torch.optim.SGD([a], 0.7, momentum=0.9, nesterov=True) for a in anchors]
    last = [0 * w.weight for w in team]
    for t in range(1, 10**6):
        step_alone(team)
        if t % period == 0:
            changes = [a.detach() - w.weight for a, w in zip(anchors, team, strict=True)]
            for i, worker in enumerate(team):
                anchors[i].grad = changes[i] / len(team) + average(last) - last[i] / len(team)
                outer[i].step()
                worker.weight = anchors[i].detach().clone()
            last = changes
        yield
