"""Records the loss curve of a simulated training."""

import math
from collections.abc import Callable
from dataclasses import dataclass

import numpy as np

from relaxc.compiler.ir.program import Program
from relaxc.tools.simulate.simulation import Simulation

LOSS_POINTS = 60
"""The approximate number of points of a loss curve."""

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


def train(program: Program, simulation: Simulation, progress: Progress = lambda done: None) -> Training:
    """Run a simulation to its end, or until the loss is not finite. Raises ModelError (RX0450, RX0451, RX0452)."""
    every = max(1, simulation.iterations // LOSS_POINTS)
    points = [_loss_point(simulation)]
    for done in simulation.run(program):
        progress(done)
        if done % every == 0:
            points.append(_loss_point(simulation))
            if not math.isfinite(points[-1].loss):
                break
    if points[-1].iterations < simulation.done:
        points.append(_loss_point(simulation))
    return tuple(points)


def _loss_point(simulation: Simulation) -> LossPoint:
    average, weights = simulation.average_weights(), simulation.weights
    with np.errstate(all="ignore"):
        pairs = zip(weights, average, strict=True)
        square = sum(float(np.square(rows - mean, dtype=np.float64).sum()) for rows, mean in pairs)
    elements = sum(rows.size for rows in weights)
    return LossPoint(simulation.done, simulation.evaluate(average), math.sqrt(square / max(1, elements)))
