"""Measures the step time of each library, with GPT-2's shapes on the emulated accelerator.

benchmarks/step_time/steps/timing.py says how the model and the link are scaled down.
Each library other than relaxc is timed with an exchange in each step, and `step_time` of study.py
calculates its step time for a longer period.
"""

import json
import math
import sys
import time
from functools import partial
from statistics import median

import torch
import torch.distributed as dist

import relaxc
from benchmarks.end_to_end.baselines import libraries
from benchmarks.end_to_end.baselines.settings import (
    LOW_RANK_SPEC,
    MICRO_BATCHES,
    NETWORKS,
    RANKS,
    SLOWEST,
    SLOWEST_SPECS,
    STAND_INS,
    TIMES,
    Network,
    Setting,
)
from benchmarks.end_to_end.baselines.study import timed_name
from benchmarks.step_time.steps import timing
from benchmarks.step_time.steps.timing import SCALE, Cluster, on_cluster
from benchmarks.support.accelerator import Accelerated, Layers
from benchmarks.support.environments import in_environment
from benchmarks.support.gpt2 import gpt2_layers, matrices_at_full_size
from benchmarks.support.results import Row
from benchmarks.support.timing import rounded
from relaxc.plan.manifest import ModelTrace

RESULTS = TIMES
TIMED = (
    *map(Setting, ("alone", "ddp", "fp16_hook", "post_local_sgd", "hivemind")),
    Setting("torchft", outer_rate=1.0, momentum=0.5),
    *(Setting("powersgd", rank=rank) for rank in RANKS),
)
FOR_TIMING = {"powersgd": "powersgd_in_buckets", "hivemind": "hivemind_in_one_tensor"}
"""By library, the function of libraries.py that is timed in place of the function for training."""
TIMED_SECONDS = 10
"""After its warm-up, a method is timed for at least this long."""


def measure() -> None:
    """Time each method on each network."""
    for index, network in enumerate(NETWORKS):
        for setting in (each for each in TIMED if network != SLOWEST or each.library not in STAND_INS):
            run = partial(in_environment, setting.library, __name__, {"network": index, "setting": setting.changes()})
            RESULTS.measure(run, network=network.key, method=timed_name(setting), micro_batches=1)
        for spec in (network.default, network.named, LOW_RANK_SPEC):
            _measure_spec(spec, network, micro_batches=1)
        _measure_spec(network.default, network, MICRO_BATCHES)
    for spec in SLOWEST_SPECS:
        _measure_spec(spec, SLOWEST, micro_batches=1)


def _measure_spec(spec: str, network: Network, micro_batches: int) -> None:
    def row() -> Row:
        step = time_spec(spec, network.cluster, gpt2_layers(SCALE), SCALE, micro_batches)
        return {"step": step}

    RESULTS.measure(row, spec, network=network.key, method=spec, micro_batches=micro_batches)


class EmulatedLoop:
    """A training loop on the emulated accelerator. It has the attributes of `libraries.Loop`."""

    def __init__(self, layers: Layers, seconds: float, scale: int, micro_batches: int = 1) -> None:
        torch.manual_seed(0)
        self.module = self.model = Accelerated(layers, seconds / micro_batches)
        self.micro_batches = micro_batches
        self.parameters, self.scale = list(self.model.parameters()), scale
        self.optimizer = torch.optim.SGD(self.parameters, lr=1e-6, momentum=0.9, fused=True)

    def step(self) -> None:
        if self.micro_batches > 1:
            self._accumulate()
        self.module(torch.zeros(())).backward()
        self.optimizer.step()
        self.optimizer.zero_grad()

    def _accumulate(self) -> None:
        """Compute all micro-batches but the last one, without an exchange."""
        # Without new buffers, autograd would accumulate into the layers' constant gradients.
        for parameter in self.parameters:
            parameter.grad = torch.zeros_like(parameter)
        with self.module.no_sync():
            for _ in range(self.micro_batches - 1):
                self.module(torch.zeros(())).backward()


def time_library(network: Network, setting: Setting) -> Row:
    """Return the seconds of all `timed` steps on the slowest worker, and their median as `step`."""
    cluster = network.cluster

    def on_worker() -> Row:
        loop, steps = EmulatedLoop(gpt2_layers(SCALE), cluster.seconds, SCALE), []
        with getattr(libraries, FOR_TIMING.get(setting.library, setting.library))(loop, setting):
            dist.barrier()
            while sum(steps[1:]) < TIMED_SECONDS:
                start = time.monotonic()
                loop.step()
                dist.all_reduce(seconds := torch.tensor(time.monotonic() - start), dist.ReduceOp.MAX)
                steps.append(seconds.item())
        return {"step": rounded(median(steps[1:])), "timed": [rounded(step) for step in steps[1:]]}

    timing.prepare([], SCALE)
    return on_cluster(cluster, on_worker)


def time_spec(spec: str, cluster: Cluster, layers: Layers, scale: int, micro_batches: int = 1) -> float:
    """Return the mean seconds of a step with a spec, over whole periods after the first exchange."""
    period = timing.period_of(spec, cluster.hosts)

    def on_worker() -> Row:
        loop = EmulatedLoop(layers, cluster.seconds, scale, micro_batches)
        plan = timing.scaled_plan(spec, scale)
        options = {"bucket_cap_mb": 25 / scale, "init_sync": False}
        options["sample"] = ModelTrace(failure="the benchmark leaves the trace out")
        if plan.manifest.has_matrices:
            options["check_every"] = 0  # The emulated matrix products compute nothing, so the workers' weights differ.
        loop.module = relaxc.DistributedDataParallel(loop.model, spec=plan, **options)
        steps = TIMED_SECONDS / timing.mean_seconds(loop.step, 2, period)
        return {"step": timing.mean_seconds(loop.step, 0, period * math.ceil(steps / period))}

    timing.prepare([spec], scale)
    with matrices_at_full_size(scale):
        return on_cluster(cluster, on_worker, scale)["step"]


if __name__ == "__main__":  # in the environment of a library
    given = json.loads(sys.argv[1])
    print(json.dumps(time_library(NETWORKS[given["network"]], Setting(**given["setting"]))))
