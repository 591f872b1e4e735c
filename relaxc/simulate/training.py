"""Trains simulated workers with momentum SGD, and records their loss."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass

import numpy as np

from relaxc.compiler.analysis.async_blocks import async_blocks_of
from relaxc.compiler.ir.program import Program, exchanges
from relaxc.compiler.numerics.functions import Array
from relaxc.errors import ModelError
from relaxc.protocol.parameters import Parameter
from relaxc.reference.async_schedule import FixedDelay
from relaxc.reference.interpreter import Interpreter
from relaxc.reference.replay import Workers
from relaxc.reference.vectorized import VectorizedInterpreter, runs_in_lockstep
from relaxc.reference.vectorized_exchange import Rows
from relaxc.simulate.tasks import LoadedTask


class MomentumSGD:
    """torch.optim.SGD with `momentum`, for one worker or for all at once. Both give the same bits."""

    def __init__(self, rate: float, momentum: float = 0.0) -> None:
        self.rate, self.momentum = rate, momentum
        self._momentum: dict[tuple[int, int], Array] = {}

    def step_rows(self, parameter: Parameter, weights: Rows, grads: Rows) -> Rows:
        return self._update((-1, parameter.number), weights, grads)

    def step(self, worker: int, parameter: Parameter, weight: Array, grad: Array) -> Array:
        return self._update((worker, parameter.number), weight, grad)

    def _update(self, key: tuple[int, int], weight: Array, grad: Array) -> Array:
        real = grad.dtype.type
        with np.errstate(all="ignore"):
            if self.momentum:
                old = self._momentum.get(key)
                grad = self._momentum[key] = grad if old is None else real(self.momentum) * old + grad
            new: Array = weight - real(self.rate) * grad
        return new

    def number(self, worker: int, parameter: Parameter, name: str) -> float:
        settings = {"lr": self.rate, "momentum": self.momentum, "weight_decay": 0.0, "dampening": 0.0}
        if name not in settings:
            raise _not_simulated(name)
        return settings[name]

    def state(self, worker: int, parameter: Parameter, name: str) -> Array:
        if name != "momentum_buffer":
            raise _not_simulated(name)
        rows = self._momentum.get((-1, parameter.number))
        if rows is not None:
            row: Array = rows[worker]
            return row
        return self._momentum.get((worker, parameter.number), np.zeros(parameter.elements))


def _not_simulated(name: str) -> ModelError:
    return ModelError(
        "RX0450", f"the simulation's optimizer has no `optimizer.{name}`",
        "it is SGD with momentum; specs that read the states of another optimizer can't be simulated",
    )  # fmt: skip


LOSS_POINTS = 60
"""The approximate number of points of a loss curve."""
SLOWEST, FASTEST, VARIATION = 1.3, 0.7, 0.1
"""Iteration times of workers that are not in lockstep, and how much they vary, as parts of the mean time."""

Progress = Callable[[int], None]
"""Called with the number of finished iterations."""


@dataclass(frozen=True)
class LossPoint:
    """The loss of the averaged weights after a number of iterations.

    `spread` is the root mean square distance of the workers' weights to the average, over workers and elements.
    """

    iterations: int
    loss: float
    spread: float


@dataclass(frozen=True)
class Training:
    points: tuple[LossPoint, ...]

    @property
    def diverged(self) -> bool:
        return not math.isfinite(self.points[-1].loss)


def train(
    program: Program, task: LoadedTask, workers: int, iterations: int, seed: int, optimizer: MomentumSGD,
    local_size: int = 1,
    progress: Progress = lambda done: None,
) -> Training:  # fmt: skip
    """Train `task` for a number of iterations, or until the loss is not finite.

    `local_size` is the number of workers of a node, for hierarchies that leave it open. Raise ModelError (RX0450,
    RX0451, RX0452).
    """
    if runs_in_lockstep(program):
        steps = _run_vectorized(program, task, workers, seed, optimizer, local_size)
    elif _all_asynchronous(program):
        steps = _run_at_own_speed(program, task, workers, iterations, seed, optimizer)
    else:
        steps = _run_in_lockstep(program, task, workers, seed, optimizer, local_size)
    every = max(1, iterations // LOSS_POINTS)
    points = [_loss_point(task, 0, [np.tile(weight, (workers, 1)) for weight in task.initial])]
    for done in range(1, iterations + 1):
        weights = next(steps)
        progress(done)
        if done % every == 0 or done == iterations:
            points.append(_loss_point(task, done, weights))
            if not math.isfinite(points[-1].loss):
                break
    return Training(tuple(points))


def _loss_point(task: LoadedTask, done: int, weights: list[Array]) -> LossPoint:
    with np.errstate(all="ignore"):
        means = [rows.mean(axis=0, dtype=np.float64) for rows in weights]
        square = sum(float(((rows - mean) ** 2).sum()) for rows, mean in zip(weights, means, strict=True))
        elements = sum(rows.size for rows in weights)
        average = [mean.astype(rows.dtype) for mean, rows in zip(means, weights, strict=True)]
        return LossPoint(done, task.loss(average), math.sqrt(square / max(1, elements)))


def _run_vectorized(
    program: Program, task: LoadedTask, workers: int, seed: int, optimizer: MomentumSGD, local_size: int
) -> Iterator[list[Array]]:
    """Yield the weights of all workers after each iteration."""
    world = VectorizedInterpreter(program, task.parameters, workers, seed, task.initial, optimizer, local_size)
    while True:
        with np.errstate(all="ignore"):
            world.advance(task.gradients(world.iteration, [world.rows(p.number) for p in task.parameters]))
        yield [world.rows(p.number) for p in task.parameters]


def _run_in_lockstep(
    program: Program, task: LoadedTask, workers: int, seed: int, optimizer: MomentumSGD, local_size: int
) -> Iterator[list[Array]]:
    """Run programs with synchronous and asynchronous exchanges. The latter arrive in the next iteration."""
    world = Interpreter(
        program, task.parameters, workers, seed, task.initial, optimizer, local_size=local_size, arrivals=FixedDelay()
    )
    while True:
        with np.errstate(all="ignore"):
            world.iterate([task.gradient(w, world.iteration, own) for w, own in enumerate(world.weights)])
        yield [np.stack(rows) for rows in zip(*world.weights, strict=True)]


def _run_at_own_speed(
    program: Program, task: LoadedTask, workers: int, iterations: int, seed: int, optimizer: MomentumSGD
) -> Iterator[list[Array]]:
    """Run workers at different speeds. Yield their weights whenever they have made `workers` iterations together.

    A result is applied in the second iteration after its exchange started.
    """
    world = Workers(program, task.parameters, workers, FixedDelay(delay=2), seed, task.initial, optimizer)
    for count, worker in enumerate(order_of_iterations(workers, iterations, seed), 1):
        with np.errstate(all="ignore"):
            world.advance(worker, task.gradient(worker, world.iterations(worker), world.weights(worker)))
        if count % workers == 0:
            yield [np.stack(rows) for rows in zip(*(world.weights(w) for w in range(workers)), strict=True)]


def order_of_iterations(workers: int, iterations: int, seed: int) -> list[int]:
    """The worker whose iteration ends next, until each has finished all its iterations."""
    draw = np.random.default_rng((seed, 4))
    speed = np.linspace(FASTEST, SLOWEST, workers) if workers > 1 else np.ones(1)
    times = speed[:, None] * draw.uniform(1 - VARIATION, 1 + VARIATION, (workers, iterations))
    order = np.argsort(np.cumsum(times, axis=1), axis=None, kind="stable")
    return [int(place // iterations) for place in order]


def _all_asynchronous(program: Program) -> bool:
    bodies = program.bodies
    return all(
        e.encoding_id in async_blocks_of(b.statements).exchanges for b in bodies for e in exchanges(b.statements)
    )
