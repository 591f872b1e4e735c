"""Means of encoded values, with and without error feedback."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Protocol

from references.harness.codes import Code
from references.harness.team import Given, Team, average, step_with
from torch import Tensor


class Drawing(Protocol):
    """A codec with stochastic rounding. It is given a number in [0, 1) for each element."""

    def __call__(self, x: Tensor, u: Tensor) -> Tensor: ...


def coded_mean(code: Code, values: list[Tensor], route: str = "all") -> Tensor:
    """Encode each contribution, and then their mean. With the route "auto", two workers don't encode the mean."""
    mean = average([code(value) for value in values])
    return mean if route == "auto" and len(values) == 2 else code(mean)


def drawn_mean(code: Drawing, values: list[Tensor], given: Given, iteration: int) -> Tensor:
    sent = [code(value, given.uniforms(iteration, rank)) for rank, value in enumerate(values)]
    return average(sent) if len(values) == 2 else code(average(sent), given.uniforms(iteration, None))


class Squeeze:
    """DoubleSqueeze (Tang et al. 2019): contributions and mean are encoded, each with error feedback. Only the share
    `keep` of each error is remembered."""

    def __init__(self, code: Code, owner_remembers: bool = True, route: str = "all", keep: float = 1.0) -> None:
        self.code, self.owner_remembers, self.route, self.keep = code, owner_remembers, route, keep
        self.lost: dict[int, Tensor] = {}
        self.lost_by_owner: Tensor | float = 0.0

    def mean(self, values: list[Tensor]) -> Tensor:
        sent = [self._sent(rank, value) for rank, value in enumerate(values)]
        if self.route == "auto" and len(values) == 2:
            return average(sent)
        wanted = average(sent) + self.lost_by_owner
        result = self.code(wanted)
        if self.owner_remembers:
            self.lost_by_owner = self.keep * (wanted - result)
        return result

    def _sent(self, rank: int, value: Tensor) -> Tensor:
        wanted = value + self.lost.get(rank, 0.0)
        sent = self.code(wanted)
        self.lost[rank] = self.keep * (wanted - sent)
        return sent


def coded_gradients(team: Team, code: Code, route: str = "all") -> Iterator[None]:
    while True:
        step_with(team, coded_mean(code, [w.gradient for w in team], route))
        yield


def drawn_gradients(team: Team, given: Given, code: Drawing) -> Iterator[None]:
    iteration = 0
    while True:
        step_with(team, drawn_mean(code, [w.gradient for w in team], given, iteration))
        iteration += 1
        yield
