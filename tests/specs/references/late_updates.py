"""Workers step alone. When it is a parameter's turn, they send the sum of their unsent steps, rounded to 8 bits, and
replace it by the mean of all such sums one iteration later (after Zhu et al. 2021).

SGD's steps get no factor, and their mean is not weighted. tests/specs/test_late_specs.py tests both for Adam.
"""

from collections.abc import Iterator
from functools import partial

import torch
from references.harness.codes import Code
from references.harness.fitted import fitted
from references.harness.means import Squeeze
from references.harness.team import Given, Team, place

DECAY = 0.01
FITTED = partial(fitted, bits=2.25)


def in_8_bits(values: torch.Tensor) -> torch.Tensor:
    return (256 * values.clamp(-224, 224)).to(torch.float8_e5m2).to(values.dtype) / 256


def rule(team: Team, given: Given, period: int = 2, code: Code = FITTED) -> Iterator[None]:
    squeeze, corrections = Squeeze(code, route="auto"), {}
    common = team[0].weight
    unsent = [torch.zeros_like(w.weight) for w in team]
    for t in range(1, 10**6):
        for rank, worker in enumerate(team):
            before = worker.weight
            worker.step(worker.gradient)
            unsent[rank] = unsent[rank] + (worker.weight - before)
        if (t + given.stagger_offset(period)) % period == 0:
            sent = list(map(in_8_bits, unsent))
            mean = squeeze.mean(sent)
            corrections[t + 1] = [mean - own for own in sent]
            unsent = [own - part for own, part in zip(unsent, sent, strict=True)]
        if t in corrections:
            common = common + mean
            place(team, [w.weight + correction for w, correction in zip(team, corrections.pop(t), strict=True)])
        yield
