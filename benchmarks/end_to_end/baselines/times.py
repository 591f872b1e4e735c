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
from benchmarks.end_to_end.baselines.settings import NETWORKS, RUNS, TIMES, Network, Setting
from benchmarks.end_to_end.baselines.study import is_outdated, program_hash, timed_name
from benchmarks.step_time.steps import timing
from benchmarks.step_time.steps.timing import Cluster, on_cluster
from benchmarks.support.accelerator import Accelerated, Layers
from benchmarks.support.environments import in_environment
from benchmarks.support.gpt2 import gpt2_layers
from benchmarks.support.results import Row
from benchmarks.support.timing import rounded
from relaxc.plan.manifest import ModelTrace

RESULTS = TIMES
TIMED = (
    *map(Setting, ("alone", "ddp", "fp16_hook", "post_local_sgd", "hivemind")),
    Setting("torchft", outer_rate=1.0, momentum=0.5),
)
FOR_TIMING = {"powersgd": "powersgd_in_buckets", "hivemind": "hivemind_in_one_tensor"}
"""By library, the function of libraries.py that is timed in place of the function for training."""
TIMED_SECONDS, LEAST_STEPS = 10, 3
LOW_RANK_SCALE = 64
"""The scale for PowerSGD up to 1 Gbit/s. With a smaller model, the headers of its packets would outweigh the data."""


def measure() -> None:
    """Time all methods in turns. A spec is timed again if its program has changed."""
    for number in RUNS:
        for index, network in enumerate(NETWORKS):
            key = {"network": network.key, "number": number}
            for setting in (*TIMED, *(Setting("powersgd", rank=rank) for rank in network.ranks)):
                arguments = {"network": index, "setting": setting.changes()}
                run = partial(in_environment, setting.library, __name__, arguments)
                RESULTS.measure(run, **key, method=timed_name(setting))
            for spec in (network.default, network.named):
                RESULTS.measure(partial(_row_of_spec, spec, network), **key, method=spec, program=program_hash(spec))
    RESULTS.forget(is_outdated)


class EmulatedLoop:
    """A training loop on the emulated accelerator. It has the attributes of `libraries.Loop`."""

    def __init__(self, layers: Layers, seconds: float, scale: int) -> None:
        torch.manual_seed(0)
        self.module = self.model = Accelerated(layers, seconds)
        self.parameters, self.scale = list(self.model.parameters()), scale
        self.optimizer = torch.optim.SGD(self.parameters, lr=1e-6, momentum=0.9, fused=True)

    def step(self) -> None:
        self.module(torch.zeros(())).backward()
        self.optimizer.step()
        self.optimizer.zero_grad()


def time_library(network: Network, setting: Setting) -> Row:
    """Return the seconds of all `timed` steps on the slowest worker, and their median as `step`."""
    cluster = network.cluster
    scale = LOW_RANK_SCALE if setting.rank and cluster.mbit <= 1000 else network.scale

    def on_worker() -> Row:
        loop, steps = EmulatedLoop(gpt2_layers(scale), cluster.seconds, scale), []
        with getattr(libraries, FOR_TIMING.get(setting.library, setting.library))(loop, setting):
            dist.barrier()
            while len(steps) <= LEAST_STEPS or sum(steps[1:]) < TIMED_SECONDS:
                start = time.monotonic()
                loop.step()
                dist.all_reduce(seconds := torch.tensor(time.monotonic() - start), dist.ReduceOp.MAX)
                steps.append(seconds.item())
        return {"step": rounded(median(steps[1:])), "timed": [rounded(step) for step in steps[1:]]}

    timing.prepare({}, scale)
    return on_cluster(cluster, on_worker, scale)


def _row_of_spec(spec: str, network: Network) -> Row:
    return {"step": time_spec(spec, network.cluster, gpt2_layers(network.scale), network.scale)}


def time_spec(spec: str, cluster: Cluster, layers: Layers, scale: int) -> float:
    """Return the mean seconds of a step with a spec, over whole periods after the first exchange."""
    period = timing.period_of(spec, cluster.hosts)

    def on_worker() -> Row:
        loop = EmulatedLoop(layers, cluster.seconds, scale)
        options = {"bucket_cap_mb": 25 / scale, "init_sync": False}
        options["sample"] = ModelTrace(failure="the benchmark leaves the trace out")
        loop.module = relaxc.DistributedDataParallel(loop.model, spec=timing.scaled_plan(spec, scale), **options)
        steps = max(LEAST_STEPS, TIMED_SECONDS / timing.mean_seconds(loop.step, 2, period))
        return {"step": timing.mean_seconds(loop.step, 0, period * math.ceil(steps / period))}

    timing.prepare({spec: timing.Method(spec)}, scale)
    return on_cluster(cluster, on_worker, scale)["step"]


if __name__ == "__main__":  # in the environment of a library
    given = json.loads(sys.argv[1])
    print(json.dumps(time_library(NETWORKS[given["network"]], Setting(**given["setting"]))))
