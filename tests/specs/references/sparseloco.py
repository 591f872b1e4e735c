"""SparseLoCo (Sarfi et al. 2025): e = beta e + anchor - x; q = Q(the k largest of each 4096 elements of e); e = e - q;
anchor = anchor - alpha mean(q); x = anchor."""

from collections.abc import Iterator

import torch
from references.harness.codes import two_means
from references.harness.team import MATRICES, Given, Team, average, place, step_alone
from torch import Tensor

SHAPES = MATRICES
SETTINGS = {"period": 5}


def rule(
    team: Team, given: Given, period: int, rate: float = 1, decay: float = 0.95, keep: int = 64, block: int = 4096
) -> Iterator[None]:
    anchor, errors = team[0].weight, [0 * w.weight for w in team]
    for t in range(1, 10**6):
        step_alone(team)
        if t % period == 0:
            errors = [decay * e + anchor - w.weight for e, w in zip(errors, team, strict=True)]
            sent = [largest_of_blocks(e, keep, block) for e in errors]
            errors = [e - q for e, q in zip(errors, sent, strict=True)]
            anchor = anchor - rate * average(sent)
            place(team, [anchor] * len(team))
        yield


def largest_of_blocks(x: Tensor, keep: int, block: int) -> Tensor:
    """The elements of largest magnitude of each block in 2 bits, and 0 elsewhere."""
    parts = []
    for part in x.flatten().split(block):
        places = part.abs().topk(min(keep, part.numel())).indices.sort().values
        parts.append(torch.zeros_like(part).index_put((places,), two_means(part[places])))
    return torch.cat(parts).reshape(x.shape)
