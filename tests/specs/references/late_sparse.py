"""Workers step alone, and add each step without its weight decay to a residual. When it is a matrix's turn, they send
the signs of the residual's largest elements (after Sarfi et al. 2025). One iteration later, the mean and the weight
decay move the common weights, the residuals decay, and a worker's weights become the common ones plus a part of its
residual. Vectors follow late_signs.
"""

from collections.abc import Iterator

import torch
from references import late_signs, late_updates
from references.harness.codes import scaled_signs
from references.harness.team import MATRICES, Given, Team, average, place, step_alone
from torch import Tensor

SHAPES, DECAY = MATRICES, late_updates.DECAY
PERIOD, PART, RESIDUAL_DECAY, LOCAL_PART = 4, 0.01, 0.97, 0.35


def rule(team: Team, given: Given) -> Iterator[None]:
    return late_signs.rule(team, given) if team[0].weight.ndim < 2 else sparse_rule(team, given, late=1, boost=2)


def sparse_rule(team: Team, given: Given, late: int, boost: float) -> Iterator[None]:
    common, residuals, shrink, in_flight = team[0].weight, [0 * w.weight for w in team], 0.0, {}
    for t in range(1, 10**6):
        decay, before = team[0].rate * team[0].decay / (1 - team[0].momentum), [w.weight for w in team]
        step_alone(team)
        residuals = [r + w.weight - (1 - decay) * old for r, w, old in zip(residuals, team, before, strict=True)]
        shrink += decay
        if (t + given.stagger_offset(PERIOD)) % PERIOD == 0:
            in_flight[t + late], shrink = (list(map(largest_signs, residuals)), shrink), 0.0
        if t in in_flight:
            sent, of_round = in_flight.pop(t)
            common = (1 - of_round) * common + min(boost, len(team) ** 0.5) * average(sent)
            residuals = [RESIDUAL_DECAY * (r - late_updates.in_8_bits(s)) for r, s in zip(residuals, sent, strict=True)]
            place(team, [common + LOCAL_PART * r for r in residuals])
        yield


def largest_signs(x: Tensor) -> Tensor:
    """The scaled signs of the elements of largest magnitude of each 4096 elements, and 0 elsewhere."""
    parts = []
    for part in x.flatten().split(4096):
        places = part.abs().topk(max(1, round(PART * part.numel()))).indices
        parts.append(torch.zeros_like(part).index_put((places,), scaled_signs(part[places])))
    return torch.cat(parts).reshape(x.shape)
