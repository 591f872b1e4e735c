"""Compares the estimated time, a step count times a step time, with the measured time of a whole run with local steps.

A test task trains on emulated hosts, and on one host alone, each for as many steps as the study has counted. The
workers compute and don't sleep.
"""

import copy
import time
from dataclasses import replace
from functools import partial

import torch
import torch.distributed as dist
from torch import nn

import relaxc
from benchmarks.convergence.tasks import Task
from benchmarks.convergence.training import Run
from benchmarks.end_to_end.baselines.agreement import RealLoop, first_model
from benchmarks.end_to_end.baselines.settings import ONE_HOST, SLOWEST, WHOLE_RUN, Network
from benchmarks.end_to_end.baselines.study import Study
from benchmarks.end_to_end.baselines.times import time_spec
from benchmarks.step_time.steps.timing import Cluster, on_cluster, prepare
from benchmarks.support.results import Row
from benchmarks.support.timing import rounded
from relaxc.predict.traffic import gpt2_parameters
from relaxc.tools.hosts.hosts import Link

RESULTS = WHOLE_RUN
EXTRA_PASSES = 2
"""Each step also makes this many passes through a copy of the model, since the task's own step is too short to time."""


def measure() -> None:
    study = Study(trains=True)
    # The largest model suffers least from the packet headers, which don't shrink with the link.
    task = max(study.test_tasks, key=lambda each: _elements(each.problem.model()))
    alone = study.for_task(study.tuned(ONE_HOST, SLOWEST), task)
    with_spec = replace(task, steps=round(study.count(task, SLOWEST.named)))
    check(SLOWEST, with_spec, replace(task, steps=round(study.count(task, alone)), rate=alone.rate * task.rate))


def check(network: Network, task: Task, on_one_host: Task) -> None:
    """Save the whole run of one host, the estimated step time with the network's named spec, and its whole run."""
    spec, original, model = network.named, network.cluster, task.problem.model()
    prepare([], 1)
    # All hosts compute, so that each has the same part of the cores as with the spec.
    alone = RESULTS.measure(partial(_train, on_one_host, original, None), part="alone", task=task.name)
    computing = alone["seconds"] / on_one_host.steps
    # On this link, an exchange takes as many steps as an exchange of GPT-2 takes on the network of the study.
    size = _elements(model) / sum(parameter.elements for parameter in gpt2_parameters())
    speed = original.seconds / computing
    delay = f"{1000 * Link.parse(original.link(1)).delay / speed:.3f}ms"
    cluster = Cluster(original.hosts, rounded(original.mbit * size * speed), delay, computing)
    layers = [
        ([parameter.shape for parameter in own], 0 if isinstance(module, nn.Embedding) else own[0].numel())
        for module in model.modules()
        if (own := list(module.parameters(recurse=False)))
    ]
    RESULTS.measure(lambda: {"mbit": cluster.mbit, "step": time_spec(spec, cluster, layers, 1)}, spec, part="estimate")
    RESULTS.measure(lambda: _train(task, cluster, relaxc.compile(spec)), spec, part="hosts", task=task.name)


def _elements(model: nn.Module) -> int:
    return sum(parameter.numel() for parameter in model.parameters())


def _train(task: Task, cluster: Cluster, plan: relaxc.Plan | None) -> Row:
    """Train with a plan, or without any exchange. The seconds include the start of the plan."""

    def on_worker() -> Row:
        loop, spare, batch = RealLoop(Run(task), model), copy.deepcopy(model), task.problem.batch(0, model)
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
            "steps": task.steps,
            "seconds": rounded(time.monotonic() - start),
            "processor_step": rounded((time.process_time() - processor_start) / task.steps),
            "loss": round(task.problem.held_out_loss(loop.model), 5),
        }

    model = first_model(Run(task))  # An emulated host can't download a model. With equal weights, nothing is broadcast.
    task.problem.held_out()  # loads the data once, for all forked workers
    return on_cluster(cluster, on_worker, 1)
