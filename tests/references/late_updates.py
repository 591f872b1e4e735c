"""Workers step alone with longer steps. When it is a parameter's turn, they send the sum of their unsent steps,
rounded to 8 bits, and replace it by the mean of all such sums one iteration later (after Zhu et al. 2021)."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial

import torch
from references.harness.codes import Code, two_means
from references.harness.means import Squeeze
from references.harness.team import Given, Team, place

DECAY, RAMP = 0.01, 5
TWO_BITS = partial(two_means, block=64)


def in_8_bits(values: torch.Tensor) -> torch.Tensor:
    return (256 * values.clamp(-224, 224)).to(torch.float8_e5m2).to(values.dtype) / 256


def take_back_decay(team: Team, unsent: list[torch.Tensor], steps: float) -> list[torch.Tensor]:
    """Undo the weight decay of so many steps, but at most by the size of the unsent updates. Return their new values."""
    parts = [
        (steps * w.rate * w.decay / (1 - w.momentum) * w.weight).clamp(-own.abs(), own.abs())
        for w, own in zip(team, unsent, strict=True)
    ]
    place(team, [w.weight + part for w, part in zip(team, parts, strict=True)])
    return [own + part for own, part in zip(unsent, parts, strict=True)]


def rule(team: Team, given: Given, period: int = 2, code: Code = TWO_BITS, boost: float = 2) -> Iterator[None]:
    squeeze, corrections = Squeeze(code, route="auto"), {}
    highest, common = min(boost, len(team) ** 0.4), team[0].weight
    unsent = [torch.zeros_like(w.weight) for w in team]
    for t in range(1, 10**6):
        factor = 1 + (highest - 1) * min(1, (t - 1) / RAMP)  # The learning rate has its peak in the first step.
        for rank, worker in enumerate(team):
            before, gradient = worker.weight, worker.gradient
            worker.weight = decayed = common + (before - common) / factor  # the weights that the decay acts on
            worker.step(gradient)
            update = factor * (worker.weight - decayed)
            worker.weight, unsent[rank] = before + update, unsent[rank] + update
        if (t + given.stagger_offset(period)) % period == 0:
            unsent = take_back_decay(team, unsent, (factor - 1) * period)
            sent = list(map(in_8_bits, unsent))
            mean = squeeze.mean(sent)
            corrections[t + 1] = [mean - own for own in sent]
            unsent = [own - part for own, part in zip(unsent, sent, strict=True)]
        if t in corrections:
            common = common + mean
            place(team, [w.weight + correction for w, correction in zip(team, corrections.pop(t), strict=True)])
        yield
