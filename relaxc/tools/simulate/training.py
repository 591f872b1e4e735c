"""Trains simulated workers with the task's optimizer, schedule and clipping, and records their loss."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass

import numpy as np

from relaxc.compiler.analysis.summary import async_blocks_of
from relaxc.compiler.ir.program import Program, exchanges
from relaxc.compiler.numerics.functions import Array
from relaxc.compiler.reference.async_schedule import FixedDelay
from relaxc.compiler.reference.interpreter import Interpreter
from relaxc.compiler.reference.replay import Workers
from relaxc.compiler.reference.vectorized import VectorizedInterpreter, runs_in_lockstep
from relaxc.tools.simulate.tasks import LoadedTask, TorchOptimizer

LOSS_POINTS = 60
"""The approximate number of points of a loss curve."""
SLOWEST, FASTEST = 1.3, 0.7
"""The iteration times of workers that are not in lockstep, as multiples of the mean time."""
VARIATION = 0.1
"""How much these times vary, as a part of the mean time."""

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


Training = tuple[LossPoint, ...]
"""The loss curve of one run. If the run diverges, the curve ends with the first loss that is not finite."""


def train(
    program: Program,
    task: LoadedTask,
    workers: int,
    iterations: int,
    seed: int,
    rate: float | None = None,
    progress: Progress = lambda done: None,
) -> Training:
    """Train `task` for a number of iterations, or until the loss is not finite.

    `rate` replaces the task's learning rate. Raises ModelError (RX0450, RX0451, RX0452).
    """
    steps = weights_by_iteration(program, task, workers, iterations, seed, rate)
    every = max(1, iterations // LOSS_POINTS)
    points = [_loss_point(task, 0, [np.tile(weight, (workers, 1)) for weight in task.initial])]
    for done, weights in enumerate(steps, 1):
        progress(done)
        if done % every == 0 or done == iterations:
            points.append(_loss_point(task, done, weights))
            if not math.isfinite(points[-1].loss):
                break
    return tuple(points)


def weights_by_iteration(
    program: Program,
    task: LoadedTask,
    workers: int,
    iterations: int,
    seed: int,
    rate: float | None = None,
) -> Iterator[list[Array]]:
    """Yield the weights after each iteration: for each parameter an array of shape (workers, elements)."""
    optimizer = task.optimizer(rate)
    if runs_in_lockstep(program):
        return _run_vectorized(program, task, workers, iterations, seed, optimizer)
    if _all_asynchronous(program):
        return _run_at_own_speed(program, task, workers, iterations, seed, optimizer)
    return _run_in_lockstep(program, task, workers, iterations, seed, optimizer)


def _loss_point(task: LoadedTask, done: int, weights: list[Array]) -> LossPoint:
    with np.errstate(all="ignore"):
        means = [rows.mean(axis=0, dtype=np.float64) for rows in weights]
        square = sum(float(((rows - mean) ** 2).sum()) for rows, mean in zip(weights, means, strict=True))
        elements = sum(rows.size for rows in weights)
        average = [mean.astype(rows.dtype) for mean, rows in zip(means, weights, strict=True)]
        return LossPoint(done, task.loss(average), math.sqrt(square / max(1, elements)))


def _run_vectorized(
    program: Program,
    task: LoadedTask,
    workers: int,
    iterations: int,
    seed: int,
    optimizer: TorchOptimizer,
) -> Iterator[list[Array]]:
    """Yield the weights of all workers after each iteration."""
    world = VectorizedInterpreter(program, task.parameters, workers, seed, task.initial, optimizer, task.max_norm)
    for iteration in range(iterations):
        optimizer.factor = task.rate_factor(iteration, iterations)
        with np.errstate(all="ignore"):
            world.advance(task.gradients(world.iteration, [world.rows(p.index) for p in task.parameters]))
        yield [world.rows(p.index) for p in task.parameters]


def _run_in_lockstep(
    program: Program,
    task: LoadedTask,
    workers: int,
    iterations: int,
    seed: int,
    optimizer: TorchOptimizer,
) -> Iterator[list[Array]]:
    """Run programs with synchronous and asynchronous exchanges. An asynchronous result arrives one iteration later."""
    world = Interpreter(
        program, task.parameters, workers, seed, task.initial, optimizer, arrivals=FixedDelay(), max_norm=task.max_norm
    )
    for iteration in range(iterations):
        optimizer.factor = task.rate_factor(iteration, iterations)
        with np.errstate(all="ignore"):
            world.iterate([task.gradient(w, world.iteration, own) for w, own in enumerate(world.weights)])
        yield [np.stack(rows) for rows in zip(*world.weights, strict=True)]


def _run_at_own_speed(
    program: Program, task: LoadedTask, workers: int, iterations: int, seed: int, optimizer: TorchOptimizer
) -> Iterator[list[Array]]:
    """Run workers at different speeds. Yield their weights whenever they have made `workers` iterations together.

    A result is applied in the second iteration after its exchange started.
    """
    world = Workers(
        program, task.parameters, workers, FixedDelay(delay=2), seed, task.initial, optimizer, task.max_norm
    )
    for count, worker in enumerate(order_of_iterations(workers, iterations, seed), 1):
        optimizer.factor = task.rate_factor(world.iterations(worker), iterations)
        with np.errstate(all="ignore"):
            world.advance(worker, task.gradient(worker, world.iterations(worker), world.weights(worker)))
        if count % workers == 0:
            yield [np.stack(rows) for rows in zip(*(world.weights(w) for w in range(workers)), strict=True)]


def order_of_iterations(workers: int, iterations: int, seed: int) -> list[int]:
    """Return the worker of each iteration, in the order in which the iterations end."""
    draw = np.random.default_rng((seed, 4))
    mean_times = np.linspace(FASTEST, SLOWEST, workers) if workers > 1 else np.ones(1)
    times = mean_times[:, None] * draw.uniform(1 - VARIATION, 1 + VARIATION, (workers, iterations))
    order = np.argsort(np.cumsum(times, axis=1), axis=None, kind="stable")
    return [int(place // iterations) for place in order]


def _all_asynchronous(program: Program) -> bool:
    pairs = ((exchange, body) for body in program.bodies for exchange in exchanges(body.statements))
    return all(exchange.encoding_id in async_blocks_of(body.statements).exchanges for exchange, body in pairs)
