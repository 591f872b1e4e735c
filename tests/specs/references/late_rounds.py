"""Workers step alone. Once in a period they send their progress, and keep 70 % of it until the mean arrives. An outer
step with a rising momentum then replaces the part that they have kept."""

from __future__ import annotations

from collections.abc import Iterator

import torch
from references.harness.codes import quadratic
from references.harness.means import Squeeze
from references.harness.team import Given, Team, place, step_alone
from references.late_updates import in_8_bits

SETTINGS = {"period": 4, "late": 2}
DECAY = 0.01


def take_back_decay(team: Team, unsent: list[torch.Tensor], steps: float) -> list[torch.Tensor]:
    """Undo the weight decay of so many steps, but at most by the size of the unsent updates. Return their new values."""
    parts = [
        (steps * w.rate * w.decay / (1 - w.momentum) * w.weight).clamp(-own.abs(), own.abs())
        for w, own in zip(team, unsent, strict=True)
    ]
    place(team, [w.weight + part for w, part in zip(team, parts, strict=True)])
    return [own + part for own, part in zip(unsent, parts, strict=True)]


def rule(team: Team, given: Given, period: int, late: int, **outer: float) -> Iterator[None]:
    keep, rate, highest = ({"keep": 0.7, "rate": 0.8, "momentum": 0.8} | outer).values()
    squeeze, arrivals = Squeeze(quadratic, route="auto"), {}
    common, velocity = team[0].weight, torch.zeros_like(team[0].weight)
    for t in range(1, 10**6):
        step_alone(team)
        if t % period == 0:
            momentum = min(highest, t / (t + 10 * period))
            gain = rate * (1 + 0.6 * momentum / (1 - momentum))
            progress = take_back_decay(team, [w.weight - common for w in team], (1 - 1 / gain) * period)
            sent = list(map(in_8_bits, progress))
            mean = squeeze.mean(sent)
            velocity = momentum * velocity + mean
            arrivals[t + late] = rate * (mean + 0.6 * momentum * velocity), sent
            place(team, [w.weight - (1 - keep) * own for w, own in zip(team, sent, strict=True)])
        if t in arrivals:
            change, sent = arrivals.pop(t)
            common = common + change
            place(team, [w.weight + change - keep * own for w, own in zip(team, sent, strict=True)])
        yield
