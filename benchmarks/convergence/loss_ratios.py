"""Compares a plan's loss on a stress test with DDP's loss."""

from itertools import pairwise
from statistics import fmean

from benchmarks.convergence.efficiency import ddp_losses, efficiency, saved_seeds
from benchmarks.convergence.results import SavedRuns
from benchmarks.convergence.tasks import STRESS_TESTS, Task
from benchmarks.convergence.training import Run

FALLING = 0.9
"""DDP's loss still falls if twice the steps give at most this fraction of it. Otherwise an efficiency says nothing."""


def loss_ratio(saved: SavedRuns, task: Task, spec: str, seeds: int) -> float:
    """Return the mean loss of a spec over the first `seeds` seeds, divided by DDP's. Missing runs are trained."""
    of_ddp = fmean(saved.loss(Run(task, seed=seed)) for seed in range(seeds))
    return fmean(saved.loss(Run(task, spec, seed)) for seed in range(seeds)) / of_ddp


def stress_result(saved: SavedRuns, task: Task, spec: str, seeds: int) -> str:
    """Return the ratio as text, and the efficiency if DDP's loss still falls. Missing runs are trained."""
    ratio = f"{loss_ratio(saved, task, spec, seeds):.2f}"
    is_falling = all(long <= FALLING * short for (_, short), (_, long) in pairwise(ddp_losses(saved, task, seeds)))
    return f"{ratio} ({efficiency(saved, task, spec, seeds).value:.2f})" if is_falling else ratio


def saved_loss_ratios(saved: SavedRuns, spec: str) -> dict[str, float]:
    """Return the ratio of a spec on each stress test on which it has run, with all its seeds."""
    seeds = {task: saved_seeds(saved, task, spec) for task in STRESS_TESTS}
    return {task.name: loss_ratio(saved, task, spec, number) for task, number in seeds.items() if number}
