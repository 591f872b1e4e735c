"""Means of encoded values, with and without error feedback."""

from collections.abc import Iterator
from typing import Protocol

import torch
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
    """DoubleSqueeze (Tang et al. 2019): contributions and mean are encoded, each with error feedback. With `cap_block`,
    the remembered error of each so many elements is divided by k * k if it is k times as long as the new value. With
    `holds_zeros`, the remembered error of an element waits while its value is 0."""

    def __init__(
        self,
        code: Code,
        owner_remembers: bool = True,
        route: str = "all",
        cap_block: int = 0,
        holds_zeros: bool = False,
    ) -> None:
        self.code, self.owner_remembers, self.route = code, owner_remembers, route
        self.cap_block, self.holds_zeros = cap_block, holds_zeros
        self.lost: dict[int | str, Tensor] = {}

    def mean(self, values: list[Tensor]) -> Tensor:
        sent = [self._sent(rank, value) for rank, value in enumerate(values)]
        if self.route == "auto" and len(values) == 2:
            return average(sent)
        return self._sent("owner", average(sent)) if self.owner_remembers else self.code(average(sent))

    def _sent(self, sender: int | str, value: Tensor) -> Tensor:
        lost = self.lost.get(sender, torch.zeros_like(value))
        allowed = (value != 0).to(value.dtype) if self.holds_zeros else torch.ones_like(value)
        if self.cap_block:
            allowed *= self._allowed_fraction(allowed * lost, value)
        wanted = value + allowed * lost
        sent = self.code(wanted)
        self.lost[sender] = torch.where((value if self.holds_zeros else allowed) == 0, lost, wanted - sent)
        return sent

    def _allowed_fraction(self, lost: Tensor, value: Tensor) -> Tensor:
        blocks = zip(lost.flatten().split(self.cap_block), value.flatten().split(self.cap_block), strict=True)
        fractions = [torch.ones_like(x) * (x.norm() / r.norm() if r.norm() > x.norm() else 1) ** 2 for r, x in blocks]
        return torch.cat(fractions).reshape(value.shape)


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
