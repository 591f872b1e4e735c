"""The task `quadratic`: each worker has its own quadratic loss, so the result of a training is known exactly."""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np
import torch

from relaxc.compiler.numerics.functions import Array

SIZE = 64


class Quadratic:
    """Worker w has the loss 1/2 sum_i c_i (x_i - b_wi)^2 of the weights x.

    The curvatures c go from 0.1 to 1, and the minima b are normally distributed. All workers start at x = 0. `loss` is
    the distance of the mean loss to its minimum, 1/2 sum_i c_i (x_i - mean of b_i)^2. With exact averaging and SGD
    at the rate r, (1 - r c_i)^t of the distance from x_i to its minimum is left after t iterations.
    """

    clip = None

    def __init__(self, workers: int, seed: int) -> None:
        self.curvatures = np.linspace(0.1, 1, SIZE).astype(np.float32)
        self.minima = np.random.default_rng((seed, 1)).normal(size=(workers, SIZE)).astype(np.float32)
        self.minimum = self.minima.mean(axis=0, dtype=np.float64)

    def optimizer(self, parameters: Mapping[str, torch.nn.Parameter]) -> torch.optim.Optimizer:
        return torch.optim.SGD(parameters.values(), lr=0.5)

    def schedule(self, iteration: int, iterations: int) -> float:
        return 1.0

    def weights(self) -> Mapping[str, Array]:
        return {"x": np.zeros(SIZE, np.float32)}

    def gradient(self, worker: int, iteration: int, weights: Mapping[str, Array]) -> Mapping[str, Array]:
        return {"x": self.curvatures * (weights["x"] - self.minima[worker])}

    def gradients(self, iteration: int, weights: Mapping[str, Array]) -> Mapping[str, Array]:
        return {"x": self.curvatures * (weights["x"] - self.minima)}

    def loss(self, weights: Mapping[str, Array]) -> float:
        distance = weights["x"].astype(np.float64) - self.minimum
        return float(0.5 * (self.curvatures * distance * distance).sum())
