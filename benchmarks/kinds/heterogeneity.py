"""Measures the heterogeneity of each small task with relaxc's own code, as a run under `--up-to` does."""

import argparse
import copy
from functools import partial

import torch
from torch import nn

from benchmarks.kinds.problems.problem import WORKERS
from benchmarks.kinds.tasks import SMALL
from benchmarks.kinds.training import EXACT_STEPS, Run, seed_batch, trained_parameters
from benchmarks.publish import publish
from benchmarks.support.results import Results, parse_arguments
from relaxc.choice.heterogeneity import Sketcher, heterogeneity_of

RESULTS = Results.beside(__file__)
SEEDS = 3


def measure(run: Run) -> dict[str, float]:
    """Train as DDP does. Return the heterogeneity after the first steps, and the steps that it has needed."""
    task = run.task
    torch.manual_seed(run.seed)
    model = task.problem.model()
    parameters = trained_parameters(model)
    optimizer = task.recipe.make_optimizer(parameters)
    replicas = [copy.deepcopy(model) for _ in range(WORKERS)]
    sketchers: list[Sketcher] = []
    for step in range(task.steps):
        if step == EXACT_STEPS:
            sketchers = [Sketcher(list(trained_parameters(each).values()), str(n)) for n, each in enumerate(replicas)]
        for group in optimizer.param_groups:
            group["lr"] = task.rate * task.recipe.rate_factor(step, task.steps)
        gradients = []
        for worker, replica in enumerate(replicas):
            replica.load_state_dict(parameters, strict=False)
            seed_batch(run, worker, step)
            loss = replica(*task.problem.batch(worker, replica))
            gradients.append(torch.autograd.grad(loss, list(trained_parameters(replica).values())))
        for parameter, *of_workers in zip(parameters.values(), *gradients, strict=True):
            parameter.grad = torch.stack(of_workers).mean(0)
        if task.recipe.clip is not None:
            nn.utils.clip_grad_norm_(parameters.values(), task.recipe.clip)
        optimizer.step()
        for sketcher in sketchers:
            sketcher.after_exchange(ends_step=True)
        if sketchers and (found := heterogeneity_of([each.sketches() for each in sketchers])) is not None:
            return {"heterogeneity": round(found, 4), "steps": step + 1 - EXACT_STEPS}
    raise ValueError(f"the task {task.name} is too short")


def main() -> None:
    parse_arguments(argparse.ArgumentParser(description=__doc__), RESULTS)
    torch.set_num_threads(1)
    for task in SMALL:
        for seed in range(SEEDS):
            RESULTS.measure(partial(measure, Run(task, seed=seed)), task=task.name, seed=seed)
    publish("kinds")


if __name__ == "__main__":
    main()
