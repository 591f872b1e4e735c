"""Times steps of GPT-2 on an emulated accelerator and emulated links, and alternates between the methods.

The model, the buckets, the messages and the rate of the link are divided by SCALE. The computation and the delay keep
their real lengths. So a step takes as long as a step of GPT-2 on the real link, with as many messages, and a worker
needs only a small part of a core. The launches of kernels on a real GPU are not emulated, but the functions of
matrices are.
"""

import math
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from functools import cache, partial

import msgspec
import torch
import torch.distributed as dist
from torch import nn

import relaxc
from benchmarks.support.gpt2 import gpt2, matrices_at_full_size
from benchmarks.support.results import Row
from benchmarks.support.timing import rounded
from benchmarks.support.training import DDP, NO_EXCHANGE
from benchmarks.support.workers import on_workers
from relaxc.plan.manifest import Manifest, ModelTrace
from relaxc.plan.schedule.routes import DEFAULT_BANDWIDTH
from relaxc.predict.ranking import manifest_of
from relaxc.predict.simulator.programs import periods

SCALE = 64
ROUNDS = 3
Step = Callable[[], None]


@dataclass(frozen=True)
class Cluster:
    """Hosts with `per_host` workers each. `delay` is for one direction, and `seconds` is the computation of a step."""

    hosts: int
    mbit: int
    delay: str
    seconds: float
    per_host: int = 1

    def link(self, scale: int) -> str:
        return f"{self.mbit / scale}Mbps, {self.delay}"


@dataclass(frozen=True)
class Method:
    """A spec, DDP or NO_EXCHANGE. `reverse` registers the layers in the opposite order of their use."""

    spec: str
    traced: bool = True
    reverse: bool = False


def scaled(manifest: Manifest, scale: float) -> Manifest:
    """Divide the sizes of buckets and messages, for which a spec has no setting."""
    sizes = {name: int(size // scale) for name, size in msgspec.structs.asdict(manifest).items() if "_bytes" in name}
    sizes["bandwidth"] = (manifest.bandwidth or DEFAULT_BANDWIDTH) / scale  # the window shrinks with the model
    return msgspec.structs.replace(manifest, **sizes)


@cache
def scaled_plan(spec: str, scale: int) -> relaxc.Plan:
    plan = relaxc.compile(spec)
    return replace(plan, manifest=scaled(plan.manifest, scale))


def make_step(method: Method, model: nn.Module, scale: int) -> Step:
    """Return a function that makes one step. DDP's buckets shrink with the model, also below a plan."""
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-6, momentum=0.9, fused=True)
    if method.spec == DDP:
        model = nn.parallel.DistributedDataParallel(model, bucket_cap_mb=25 / scale, init_sync=False)
    elif method.spec != NO_EXCHANGE:
        tracing = {} if method.traced else {"sample": ModelTrace(failure="the benchmark leaves the trace out")}
        plan = scaled_plan(method.spec, scale)
        # The emulated functions of matrices compute no results, so the workers' weights differ.
        checks = {"check_every": 0} if plan.manifest.has_matrices else {}
        model = relaxc.DistributedDataParallel(model, bucket_cap_mb=25 / scale, spec=plan, **checks, **tracing)

    def step() -> None:
        model(torch.zeros(())).backward()
        optimizer.step()
        optimizer.zero_grad()

    return step


def prepare(methods: Mapping[str, Method], scale: int) -> None:
    """Compile the plans and import torch's compiler, so that the forked workers inherit both."""
    torch.set_num_threads(1)
    torch.optim.SGD([torch.zeros(1)])
    for spec in {method.spec for method in methods.values()} - {DDP, NO_EXCHANGE}:
        scaled_plan(spec, scale)


def time_steps(cluster: Cluster, methods: Mapping[str, Method], scale: int = SCALE) -> Row:
    """Return the seconds of a step of each method in each round."""
    prepare(methods, scale)
    with matrices_at_full_size(scale):
        return on_cluster(cluster, partial(_in_turns, cluster, methods, scale), scale)


def on_cluster(cluster: Cluster, function: Callable[[], Row], scale: int = SCALE) -> Row:
    """Call a function on each worker of a cluster whose link is scaled down, and return the result of rank 0."""
    return on_workers(function, cluster.hosts * cluster.per_host, cluster.link(scale), cluster.per_host)


def _in_turns(cluster: Cluster, methods: Mapping[str, Method], scale: int) -> Row:
    steps = {}
    for name, method in methods.items():
        torch.manual_seed(0)
        steps[name] = make_step(method, gpt2(scale, cluster.seconds, method.reverse), scale)
        steps[name]()
    rounds = [{name: _turn(step, methods[name].spec) for name, step in steps.items()} for _ in range(ROUNDS)]
    return {name: [each[name] for each in rounds] for name in steps}


def _turn(step: Step, spec: str) -> float:
    """Return the mean seconds of a step. The first steps fill the delays, and open the window of TCP."""
    warm_up, timed = (1, 1) if spec in (DDP, "bf16") else (3, math.lcm(4, period_of(spec, dist.get_world_size())))
    dist.barrier()
    return mean_seconds(step, warm_up, timed)


def period_of(spec: str, workers: int) -> int:
    """Return the number of steps after which the exchanges of a spec repeat."""
    programs = () if spec == NO_EXCHANGE else manifest_of(spec).programs
    return math.lcm(*(period for program in programs for period in periods(program, workers)))


def mean_seconds(step: Step, warm_up: int, timed: int) -> float:
    """Make `warm_up` steps and then `timed` steps. Return the mean seconds of a timed step on all workers."""
    for _ in range(warm_up):
        step()
    start = time.monotonic()
    for _ in range(timed):
        step()
    seconds = torch.tensor((time.monotonic() - start) / timed)
    dist.all_reduce(seconds)
    return rounded(seconds.item() / dist.get_world_size())
