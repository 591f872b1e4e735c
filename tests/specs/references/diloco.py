"""DiLoCo (Douillard et al. 2023): the outer optimiser is torch's own Nesterov SGD.

With `ramp` above 0 its momentum rises with the rounds, as in `relax updates`.
"""

from collections.abc import Iterator

import torch
from references.harness.team import Given, Team, average, place, step_alone

SETTINGS = {"period": 5}


def rule(team: Team, given: Given, period: int, ramp: float = 0) -> Iterator[None]:
    anchor = torch.nn.Parameter(team[0].weight.clone())
    outer = torch.optim.SGD([anchor], 0.7, momentum=0.9, nesterov=True)
    for t in range(1, 10**6):
        step_alone(team)
        if t % period == 0:
            anchor.grad = average([anchor.detach() - w.weight for w in team])
            outer.param_groups[0]["momentum"] = min(0.9, t / (t + ramp * period))
            outer.step()
            place(team, [anchor.detach().clone()] * len(team))
        yield
