"""Measures whether the workers' data differ, as with data by site. Local steps lose more efficiency on such data.

A worker's *deviation* is its gradient minus the mean gradient of all workers. With equal data it is noise, which is
independent from step to step. With different data a part of it persists. The *heterogeneity* is the mean cosine between
the deviations of any two steps: about 0 for equal data, and 1 if the deviations never change.

Each process reports a *sketch* of each step's gradient: a random projection to a few numbers, which preserves cosines.
"""

from __future__ import annotations

import math
import weakref
from collections.abc import Sequence
from contextlib import ExitStack
from functools import partial
from itertools import combinations
from statistics import fmean, stdev

import msgspec
import torch
from torch._compile import _disable_dynamo
from torch.nn.functional import normalize

from relaxc.choice.model import WatchedModel
from relaxc.choice.pending_copy import PendingCopy
from relaxc.training.detection import machine
from relaxc.training.model.callbacks import unfrozen, weak_call
from relaxc.training.model.sharded_parameter import gathered_weights, is_sharded, local_part
from relaxc.training.runner.misuse import is_capturing

THRESHOLD = 0.04
"""Above this heterogeneity, the data count as different. benchmarks/kinds/RESULTS.md has the evidence."""
FEWEST_STEPS, MOST_STEPS = 6, 20
STANDARD_ERRORS = 3
"""The measurement ends before MOST_STEPS if the heterogeneity is this many standard errors away from the threshold."""
SKETCH_SIZE = 251
"""A prime, so that the columns of a weight matrix spread over the whole sketch."""


class Sketches(msgspec.Struct, frozen=True):
    """The sketches that a process has made so far."""

    worker: str
    """The name of the process's worker. Processes that would act as one worker under local steps share this name."""
    by_step: dict[int, bytes]
    """The sketches in bfloat16. A key is the number of exchanges so far, which is equal in all processes."""


class Sketcher:
    """Sketches the gradients of one process in MOST_STEPS steps. It changes no gradient, and never waits for a GPU.

    Its hooks get the gradient of each backward pass before it is accumulated, and so before any exchange. The
    hooks are removed when this object is freed.
    """

    def __init__(self, weights: Sequence[torch.nn.Parameter], worker: str) -> None:
        self._worker = worker
        device = local_part(weights[0]).device
        rows = max(local_part(weight).numel() for weight in weights) // SKETCH_SIZE + len(weights)
        signs = 2.0 * torch.randint(2, (rows,), generator=torch.Generator().manual_seed(0), device="cpu") - 1
        self._signs = (signs / 256).to(device, non_blocking=True)  # Sums in float16 must not overflow.
        self._sum = torch.zeros(SKETCH_SIZE, dtype=torch.float32, device=device)
        self._copies: dict[int, PendingCopy] = {}
        self._exchanges = 0
        self._hooks = ExitStack()
        with unfrozen(weights):
            for position, weight in enumerate(weights):
                self._hooks.enter_context(weight.register_hook(partial(weak_call(self._add), position)))  # type: ignore[no-untyped-call]
        weakref.finalize(self, self._hooks.close)

    @classmethod
    def of_models(cls, models: Sequence[WatchedModel]) -> Sketcher:
        """Return one sketcher for all models. With local steps, a worker is a host, or a replica of a sharded model."""
        weights = [weight for model in models for weight in gathered_weights(model.module, model.weights)]
        return cls(weights, str(models[0].group.rank()) if is_sharded(models[0].weights[0]) else machine())

    @_disable_dynamo
    def _add(self, position: int, gradient: torch.Tensor | None) -> None:
        """Cut a gradient into rows of the sketch's size, and add the rows with random signs."""
        if gradient is None or gradient.is_sparse or is_capturing():
            return
        elements = local_part(gradient).detach().flatten()
        rows, rest = divmod(len(elements), SKETCH_SIZE)
        signs = self._signs[position : position + rows + 1].to(elements.dtype)
        self._sum += signs[:rows] @ elements[: rows * SKETCH_SIZE].view(rows, SKETCH_SIZE)
        self._sum[:rest] += signs[rows] * elements[rows * SKETCH_SIZE :]

    def after_exchange(self, ends_step: bool) -> None:
        """Count an exchange. If it ends a step, store the step's sketch. Remove the hooks after the last sketch."""
        self._exchanges += 1
        if ends_step and len(self._copies) < MOST_STEPS:
            self._copies[self._exchanges] = PendingCopy(self._sum.bfloat16())
            self._sum.zero_()
            if len(self._copies) == MOST_STEPS:
                self._hooks.close()

    def sketches(self) -> Sketches:
        """Return the sketches that have arrived on the host."""
        arrived = {number: copy.value for number, copy in self._copies.items() if copy.has_arrived()}
        return Sketches(self._worker, {n: value.view(torch.uint8).numpy().tobytes() for n, value in arrived.items()})


def has_sites(heterogeneity: float | None) -> bool:
    """Whether the workers' data count as different. Without a measurement, they don't."""
    return heterogeneity is not None and heterogeneity > THRESHOLD


def heterogeneity_of(processes: Sequence[Sketches]) -> float | None:
    """Return the heterogeneity of the workers' data, or None if the measurement needs more steps."""
    steps = sorted(set.intersection(*(set(process.by_step) for process in processes)))
    deviations = [each for step in steps if (each := _deviations(processes, step)).isfinite().all()]
    cosines = [float(first @ second) for first, second in combinations(deviations, 2)]
    if len(deviations) >= FEWEST_STEPS:
        standard_error = stdev(cosines) / math.sqrt(len(cosines))
        if abs(fmean(cosines) - THRESHOLD) > STANDARD_ERRORS * standard_error:
            return fmean(cosines)
    return fmean(cosines or [0.0]) if all(len(process.by_step) == MOST_STEPS for process in processes) else None


def _deviations(processes: Sequence[Sketches], step: int) -> torch.Tensor:
    """Return the deviations of all workers in a step, as one unit vector, so that a loss scale has no effect."""
    by_worker: dict[str, list[torch.Tensor]] = {}
    for process in processes:
        sketch = torch.frombuffer(bytearray(process.by_step[step]), dtype=torch.bfloat16)
        by_worker.setdefault(process.worker, []).append(sketch.double())
    gradients = torch.stack([torch.stack(sketches).mean(0) for sketches in by_worker.values()])
    # Each element is normalized. Otherwise the noise of one large element, such as a bias, could dominate the cosine.
    return normalize(normalize(gradients - gradients.mean(0), dim=0).flatten(), dim=0)
