"""Compares the estimated time, a step count times a step time, with the measured time of a whole run with local steps.

The test task trains on emulated hosts, for as many steps as the study has counted. The workers compute and don't sleep.
"""

import copy
import time
from dataclasses import replace

import torch
import torch.distributed as dist
from torch import nn

import relaxc
from benchmarks.convergence.tasks import Task
from benchmarks.convergence.training import Run
from benchmarks.end_to_end.baselines.agreement import RealLoop
from benchmarks.end_to_end.baselines.settings import CHECKED_NETWORK, WHOLE_RUN
from benchmarks.end_to_end.baselines.study import Study
from benchmarks.end_to_end.baselines.times import time_spec
from benchmarks.step_time.steps.timing import Cluster, on_cluster, prepare
from benchmarks.support.results import Row
from benchmarks.support.timing import rounded
from relaxc.predict.efficiency import DDP
from relaxc.predict.traffic import gpt2_parameters

RESULTS = WHOLE_RUN
EXTRA_PASSES = 16
"""Each step also makes this many passes through a copy of the model, since the task's own step is too short to time."""


def measure() -> None:
    def row() -> Row:
        study = Study(trains=True)
        steps = round(study.of_spec(CHECKED_NETWORK.named, CHECKED_NETWORK).steps)
        return check(replace(study.test_task, steps=steps)) | {"loss_of_ddp": study.loss(study.test_task, DDP, 0)}

    RESULTS.measure(row, CHECKED_NETWORK.named, spec=CHECKED_NETWORK.named)


def check(task: Task) -> Row:
    """Return the estimated step time, and the seconds and the loss of the whole run."""
    spec, original = CHECKED_NETWORK.named, CHECKED_NETWORK.cluster
    prepare([], 1)
    short = replace(task, steps=task.steps // 8)
    alone = _train(short, original, None)
    computing = alone["seconds"] / short.steps
    linear = [module for module in task.problem.model().modules() if isinstance(module, nn.Linear)]
    layers = [([each.weight.shape, each.bias.shape], each.weight.numel()) for each in linear]
    # On this link, an exchange takes as many steps as an exchange of GPT-2 takes on the network of the study.
    size = sum(work for _, work in layers) / sum(parameter.elements for parameter in gpt2_parameters())
    cluster = replace(original, mbit=rounded(original.mbit * size * original.seconds / computing), seconds=computing)
    row = {"mbit": cluster.mbit, "steps": task.steps, "computing": rounded(computing)}
    row["processor_computing"] = alone["processor_step"]
    return row | {"step": time_spec(spec, cluster, layers, 1)} | _train(task, cluster, relaxc.compile(spec))


def _train(task: Task, cluster: Cluster, plan: relaxc.Plan | None) -> Row:
    """Train with a plan, or without any exchange. The seconds include the start of the plan."""

    def on_worker() -> Row:
        loop = RealLoop(Run(task))
        spare, batch = copy.deepcopy(loop.model), task.problem.batch(0, loop.model)
        dist.barrier()
        start, processor_start = time.monotonic(), time.process_time()
        if plan is not None:
            loop.module = relaxc.DistributedDataParallel(loop.model, spec=plan)
        for step in range(task.steps):
            for _ in range(EXTRA_PASSES):
                torch.autograd.grad(spare(*batch), list(spare.parameters()))
            loop.train_batch(step)
        dist.barrier()
        return {
            "seconds": rounded(time.monotonic() - start),
            "processor_step": rounded((time.process_time() - processor_start) / task.steps),
            "loss": round(task.problem.held_out_loss(loop.model), 5),
        }

    task.problem.held_out()  # loads the data once, for all forked workers
    return on_cluster(cluster, on_worker, 1)
