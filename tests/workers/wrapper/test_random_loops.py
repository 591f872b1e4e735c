"""Random training loops give the wrapper the results that they give torch's DistributedDataParallel.

A loop is a list of events, which is drawn from a seed. A failure prints the seed and the events.
"""

from __future__ import annotations

import io
import random
from collections.abc import Iterator, Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from typing import Any

import loops
import pytest
import torch
from cases import short_or_full
from pool import Pool
from torch import nn
from torch.nn.parallel import DistributedDataParallel as TorchDDP

import relaxc

ITERATIONS = 6
FEATURES = 64
"""More than the passes of a loop, so that each pass has a feature of its own."""
IDLE_STEPS = 16
"""Steps without gradients at the end of a loop, in which all that is late or was rounded away arrives."""
DROPS = ("none", "zeros", "data")
Event = tuple[Any, ...]


@dataclass(frozen=True)
class Loop:
    """Each event has the name of a method of `Script`, and its arguments."""

    optimizers: int
    has_scaler: bool
    events: list[Event]


def draw_loop(seed: int) -> Loop:
    draw, saves = random.Random(seed), random.Random(-1 - seed)
    optimizers, has_scaler = draw.choice([1, 2]), draw.random() < 0.3
    everyone, events = tuple(range(optimizers)), list[Event]()
    for _ in range(ITERATIONS):
        if draw.random() < 0.25:  # a step that the script skips
            events += [("backward", "sync"), ("drop", everyone, draw.choice(DROPS))]
        events += draw_passes(draw, everyone)
        events.append(("backward", "overflow" if has_scaler and draw.random() < 0.3 else "sync"))
        # Gradients that wait for a later step would have another loss scale.
        stepping = everyone if has_scaler or draw.random() < 0.5 else (draw.choice(everyone),)
        events += [("step", stepping), ("drop", stepping, draw.choice(DROPS))]
        if stepping == everyone and saves.random() < 0.3:
            events.append(("save_and_resume", saves.choice(["same objects", "new objects"])))
        events += draw_pause(draw, may_load=stepping == everyone and sum(e[0] == "load" for e in events) < 2)
    return Loop(optimizers, has_scaler, [*events, ("backward", "sync"), ("step", everyone), ("drop", everyone, "none")])


def draw_passes(draw: random.Random, everyone: tuple[int, ...]) -> Iterator[Event]:
    """Yield the passes before the last pass of an iteration."""
    for _ in range(draw.choice([0, 0, 1, 2, 3])):
        kind = draw.choice(["sync", "sync", "no_sync", "module", "module on rank 0"])
        if kind == "module on rank 0":
            yield from [("backward", kind), ("drop", everyone, "none")]
        elif draw.random() < 0.2:  # zero_grad() between forward and backward
            yield "backward", kind, (everyone, draw.choice(DROPS))
        else:
            yield "backward", kind
        if draw.random() < 0.3:
            yield "drop", draw.choice([everyone, everyone[:1], everyone[-1:]]), draw.choice(DROPS)


def draw_pause(draw: random.Random, may_load: bool) -> Iterator[Event]:
    """Yield the events between two iterations. limits.md: a third load in so few steps would count as an edit."""
    if draw.random() < 0.4:
        yield "evaluate", draw.choice(["all ranks", "rank 0"])
    if draw.random() < 0.3:
        yield "swap_average", draw.choice(["load_state_dict", "copy_", "data"])
    if may_load and draw.random() < 0.25:
        yield "load", draw.choice(["load_state_dict", "copy_", "data", "broadcast"])


class Heads(nn.Module):
    """Two layers side by side. The gradient of the sum of their outputs is the input, unless they are `curved`."""

    def __init__(self, curved: bool) -> None:
        super().__init__()
        self.heads, self.curved = nn.ModuleList(nn.Linear(FEATURES, 2, bias=False) for _ in range(2)), curved
        for parameter in self.parameters():
            nn.init.zeros_(parameter)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        y = torch.cat([head(x) for head in self.heads])
        return (y - 1).tanh().prod() if self.curved else y.sum()


class Script:
    """Runs the events of a loop, with torch's wrapper if `spec` is None."""

    def __init__(self, rank: int, loop: Loop, spec: str | None, curved: bool) -> None:
        self.rank, self.passes = rank, 0
        self._settings = loop, spec, curved
        self._make_objects(*self._settings)
        self.average, self.loaded = torch.zeros_like(self.weights()), 0.0
        self.seen: list[torch.Tensor] = []
        """The values that must be equal on all ranks."""
        for name, *arguments in loop.events:
            getattr(self, name)(*arguments)

    def _make_objects(self, loop: Loop, spec: str | None, curved: bool) -> None:
        self.module = Heads(curved)
        self.model: Any = (
            TorchDDP(self.module)
            if spec is None
            else relaxc.DistributedDataParallel(self.module, spec=loops.plan(spec))
        )
        parts = [self.module] if loop.optimizers == 1 else list(self.module.heads)
        self.optimizers = [torch.optim.SGD(part.parameters(), lr=1.0, momentum=0.5 * curved) for part in parts]
        self.scaler = torch.amp.GradScaler("cpu", init_scale=64.0, growth_interval=3, enabled=loop.has_scaler)
        if spec is not None:
            self.model.attach(self.optimizers, scaler=self.scaler)

    def save_and_resume(self, where: str) -> None:
        """Each rank saves, makes a step that must leave no trace, and loads its file."""
        torch.save([item.state_dict() for item in (self.module, self.scaler, *self.optimizers)], file := io.BytesIO())
        self.scaler.scale(self.model(torch.ones(FEATURES))).backward()
        for optimizer in self.optimizers:
            self.scaler.step(optimizer)
            optimizer.zero_grad()
        self.scaler.update()
        if where == "new objects":
            if isinstance(self.model, relaxc.DistributedDataParallel):
                self.model.detach()
            self._make_objects(*self._settings)
        states = torch.load(io.BytesIO(file.getvalue()), weights_only=True)
        for item, state in zip((self.module, self.scaler, *self.optimizers), states, strict=True):
            item.load_state_dict(state)

    def backward(self, kind: str, drop: tuple[tuple[int, ...], str] | None = None) -> None:
        """The mean input of two workers is 1 in the feature of this pass."""
        x = torch.zeros(FEATURES) if kind == "idle" else torch.eye(FEATURES)[self.passes] * (0.5 + self.rank)
        self.passes += kind != "idle"
        if self.module.curved:
            x += torch.randn(FEATURES, generator=torch.Generator().manual_seed(2 * self.passes + self.rank)) / 8
        if kind == "module on rank 0" and self.rank:
            return
        with self.model.no_sync() if kind == "no_sync" else nullcontext():
            loss = (self.module if kind.startswith("module") else self.model)(x)
            if drop is not None:
                self.drop(*drop)
            self.scaler.scale(loss * (torch.inf if kind == "overflow" else 1)).backward()

    def drop(self, optimizers: tuple[int, ...], how: str) -> None:
        for optimizer in (self.optimizers[number] for number in optimizers):
            if how != "data":
                optimizer.zero_grad(set_to_none=how == "none")
            for parameter in optimizer.param_groups[0]["params"]:
                if how == "data" and parameter.grad is not None and parameter.grad.any():
                    parameter.grad.data.zero_()
                elif how == "data":  # limits.md: nothing shows that zeros were overwritten through `.data`
                    parameter.grad = None

    def step(self, optimizers: tuple[int, ...]) -> None:
        for number in optimizers:
            self.scaler.step(self.optimizers[number])
        self.scaler.update()
        self.has_result = len(optimizers) == len(self.optimizers)  # limits.md: a step shows the result of its weights
        if self.has_result:
            self.average.lerp_(self.weights(), 0.5)
            self.seen.append(self.weights())

    @torch.no_grad()
    def evaluate(self, where: str) -> None:
        if where == "all ranks":
            output = self.model(torch.ones(FEATURES))
            self.seen += [output] if self.has_result else []
        elif self.rank == 0:
            self.module(torch.ones(FEATURES))
            self.module.state_dict()

    def swap_average(self, how: str) -> None:
        trained = self.weights()
        self._write(self.average, how)
        self.evaluate("all ranks")
        self._write(trained, how)

    def load(self, how: str) -> None:
        self.loaded += 0.125
        self._write(torch.full_like(self.average, self.loaded), how)

    @torch.no_grad()
    def _write(self, weights: torch.Tensor, how: str) -> None:
        values = {name: part for (name, _), part in zip(self.module.named_parameters(), weights.chunk(2), strict=True)}
        if how == "load_state_dict" or (how == "broadcast" and self.rank == 0):
            self.module.load_state_dict(values)
        for name, parameter in self.module.named_parameters():
            if how == "broadcast":
                torch.distributed.broadcast(parameter, 0)
            elif how != "load_state_dict":
                (parameter.data if how == "data" else parameter).copy_(values[name])

    def idle(self) -> None:
        everyone = tuple(range(len(self.optimizers)))
        for _ in range(IDLE_STEPS):
            self.backward("idle")
            self.step(everyone)
            self.drop(everyone, "none")

    def weights(self) -> torch.Tensor:
        return torch.cat(loops.weights(self.module))


def same_bits(rank: int, _workers: int, seeds: range) -> None:
    for seed in seeds:
        loop = draw_loop(seed)
        wanted, found = Script(rank, loop, None, curved=True), Script(rank, loop, "allreduce", curved=True)
        assert all(map(torch.equal, found.seen, wanted.seen)), (seed, loop)
        found.model.detach()


def test_allreduce_has_the_bits_of_ddp(pool: Pool) -> None:
    pool.run(same_bits, 2, range(short_or_full(10, 200)))


def applied_once(rank: int, workers: int, spec: str, seeds: Sequence[int]) -> None:
    for seed in seeds:
        loop = draw_loop(seed)
        wanted, found = Script(rank, loop, None, curved=False), Script(rank, loop, spec, curved=False)
        found.idle()
        found.model.detach()
        updates, counts = found.loaded - found.weights(), wanted.loaded - wanted.weights()
        length = updates[0, found.passes - 1]  # the last pass counts once; a spec may lengthen all updates
        assert length > 0.75 and (updates / length - counts).abs().max() < 0.25, (seed, loop, updates / length - counts)
        assert all(map(torch.equal, *loops.everywhere(found.seen, workers))), (seed, loop)


ROUNDS = "relax with late_rounds { period = 2, late = 1, momentum = 0, rate = 1 }"
"""A rising momentum would give each round another length."""
RECOMMENDED = ["quickstart", "late_gradients", "late_updates", ROUNDS]


@pytest.mark.parametrize(("number", "spec"), list(enumerate(RECOMMENDED)))
def test_each_gradient_is_applied_as_with_ddp_and_all_ranks_see_one_model(pool: Pool, number: int, spec: str) -> None:
    count = short_or_full(6, 100)
    pool.run(applied_once, 2, spec, range(number * count, (number + 1) * count))


def test_each_gradient_is_applied_as_with_ddp_if_only_one_head_has_a_delay(pool: Pool) -> None:
    """language.md: with such a spec, an overflow skips a second step. So the loops with an overflow are left out."""
    seeds = [seed for seed in range(short_or_full(8, 150)) if ("backward", "overflow") not in draw_loop(seed).events]
    pool.run(applied_once, 2, loops.partly_late("heads.0.*"), seeds)
