"""MuLoCo (Therien et al. 2025), with the test's SGD in place of Muon: e = beta e + anchor - x; q = Q(e); e = e - q.
The outer optimizer is SGD with Nesterov's momentum, and its gradient is mean(q)."""

from collections.abc import Iterator

import torch
from references.harness.codes import two_means
from references.harness.team import Given, Team, average, place, step_alone

SETTINGS = {"period": 5}


def rule(team: Team, given: Given, period: int, beta: float = 0.9) -> Iterator[None]:
    anchor, errors = team[0].weight.clone(), [0 * w.weight for w in team]
    outer = torch.optim.SGD([anchor], lr=0.7, momentum=0.8, nesterov=True)
    for t in range(1, 10**6):
        step_alone(team)
        if t % period == 0:
            errors = [beta * e + anchor - w.weight for e, w in zip(errors, team, strict=True)]
            sent = [two_means(e, block=64) for e in errors]
            errors = [e - q for e, q in zip(errors, sent, strict=True)]
            anchor.grad = average(sent)
            outer.step()
            place(team, [anchor.clone()] * len(team))
        yield
