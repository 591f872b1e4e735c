"""Searches the learning rate of each algorithm with relaxc's simulator. The search is not timed."""

import math
from collections.abc import Callable
from functools import partial

import numpy as np
import torch

from benchmarks.papers.swarm_sgd import task
from benchmarks.papers.swarm_sgd.study import ASYNCHRONOUS, SEARCHES, TARGET, WORKERS, Run, time_to_target
from benchmarks.support.data import Batch
from relaxc.compiler import pipeline
from relaxc.tools.simulate.tasks import Named, load_task
from relaxc.tools.simulate.training import weights_by_iteration

FIRST_RATE = 0.02
SEED = 1
"""The timed runs have another seed, so the search can't pick a rate that is lucky with their batches."""
STEPS, EVALUATE_EVERY = 325, 10

Trial = tuple[float, float]
"""The steps to the target (infinity if it was not reached) and the lowest loss. A smaller tuple is better."""


class Simulated:
    """The task in the form that the simulator takes."""

    clip = None

    def __init__(self, division: str, workers: int, seed: int) -> None:
        self.model = task.new_model(seed)
        self.batches = [task.batches(rank, workers, division, seed) for rank in range(workers)]

    def weights(self) -> Named:
        return {name: parameter.detach().numpy().copy() for name, parameter in self.model.named_parameters()}

    def optimizer(self, parameters: dict[str, torch.nn.Parameter]) -> torch.optim.Optimizer:
        return task.new_optimizer(parameters.values(), FIRST_RATE)

    def schedule(self, iteration: int, iterations: int) -> float:
        return 1.0

    def gradient(self, worker: int, iteration: int, weights: Named) -> Named:
        stacked = {name: array[None] for name, array in weights.items()}
        return {name: array[0] for name, array in _gradients(stacked, [next(self.batches[worker])]).items()}

    def gradients(self, iteration: int, weights: Named) -> Named:
        return _gradients(weights, [next(batches) for batches in self.batches])

    def loss(self, weights: Named) -> float:
        return task.held_out_loss(self.model, torch.from_numpy(np.concatenate(list(weights.values()), axis=None)))


def _gradients(weights: Named, batches: list[Batch]) -> Named:
    """Return the gradients of several workers from one backward pass. All arrays have one row for each worker."""
    tensors = [torch.from_numpy(array).requires_grad_() for array in weights.values()]
    first, first_bias, second, second_bias = tensors
    pixels, labels = map(torch.stack, zip(*batches, strict=True))
    hidden = (pixels @ first.mT + first_bias[:, None]).relu()
    logits = hidden @ second.mT + second_bias[:, None]
    total = torch.nn.functional.cross_entropy(logits.mT, labels) * len(batches)
    return {name: grad.numpy() for name, grad in zip(weights, torch.autograd.grad(total, tensors), strict=True)}


equal, divided = partial(Simulated, "equal"), partial(Simulated, "divided")  # `load_task` imports a task by its name


def simulate(run: Run, rate: float, steps: int) -> Trial:
    """Train simulated workers until they reach the target, for at most `steps` steps."""
    loaded = load_task(f"{__name__}:{run.data}", run.workers, SEED)
    program = pipeline.to_checked(pipeline.to_spec(pipeline.read_spec(run.spec), {})).program
    losses = [loaded.loss(loaded.initial)]
    for step, weights in enumerate(weights_by_iteration(program, loaded, run.workers, steps, SEED, rate), 1):
        if step % EVALUATE_EVERY == 0:
            losses.append(loaded.loss([rows.mean(axis=0) for rows in weights]))
            if losses[-1] <= TARGET or not math.isfinite(losses[-1]):
                break
    return time_to_target(losses, EVALUATE_EVERY), min(losses)


def search(trial: Callable[[float, int], Trial]) -> dict[str, object]:
    """Halve or double the rate until the best rate lies between two worse ones. Returns the best rate and all trials.

    `trial` gets a rate and the largest number of steps that can still beat the best rate so far.
    """
    trials = {FIRST_RATE: trial(FIRST_RATE, STEPS)}
    while True:
        best = min(trials, key=trials.__getitem__)
        untried = [rate for rate in (best / 2, best * 2) if rate not in trials]
        if not untried:
            break
        trials[untried[0]] = trial(untried[0], int(min(STEPS, trials[best][0] + EVALUATE_EVERY)))
    rows = [
        {"rate": rate, "steps": round(steps) if math.isfinite(steps) else None, "loss": round(loss, 3)}
        for rate, (steps, loss) in sorted(trials.items())
    ]
    return {"rate": best, "trials": rows}


def rate_of(run: Run) -> float:
    """Return the learning rate of a run, and search it first if rates.jsonl doesn't have it.

    The rate is searched only on the spec's default graph, and is also used on other graphs. Asynchronous algorithms
    can't be searched, because the simulator doesn't know how long their exchanges take on the emulated links. They
    take the smallest of the best rates of `swarm_blocking` over all numbers of workers.
    """
    if run.algorithm in ASYNCHRONOUS:
        return run.rate_factor * min(rate_of(Run("swarm_blocking", workers, run.data)) for workers in WORKERS)
    trial = partial(simulate, Run(run.algorithm, run.workers, run.data))
    found = SEARCHES.measure(partial(search, trial), algorithm=run.algorithm, workers=run.workers, data=run.data)
    return run.rate_factor * found["rate"]
