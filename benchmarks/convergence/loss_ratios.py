"""Compares a plan's loss on a stress test with DDP's loss."""

from itertools import count
from statistics import fmean

from benchmarks.convergence.results import SavedRuns
from benchmarks.convergence.tasks import STRESS_TESTS, Task
from benchmarks.convergence.training import Run


def loss_ratio(saved: SavedRuns, task: Task, spec: str, seeds: int) -> float:
    """Return the mean loss of a spec over the first `seeds` seeds, divided by DDP's. Missing runs are trained."""
    of_ddp = fmean(saved.loss(Run(task, seed=seed)) for seed in range(seeds))
    return fmean(saved.loss(Run(task, spec, seed)) for seed in range(seeds)) / of_ddp


def compared_seeds(saved: SavedRuns, task: Task, spec: str) -> int:
    """Return the number of seeds for which `loss_ratio` needs no further run."""
    return next(seed for seed in count() if Run(task, spec, seed) not in saved or Run(task, seed=seed) not in saved)


def saved_loss_ratios(saved: SavedRuns, spec: str) -> dict[str, float]:
    """Return the ratio of a spec on each stress test on which it has run, with all its seeds."""
    seeds = {task: compared_seeds(saved, task, spec) for task in STRESS_TESTS}
    return {task.name: loss_ratio(saved, task, spec, number) for task, number in seeds.items() if number}
