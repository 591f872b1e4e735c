"""Measures `relaxc run --up-to fastest` against DDP and against the rungs that may be the best on each cluster.

The plans are scaled down as in timing.py. The ladder is asked about GPT-2's real shapes on a GPU, since the measured
times are the times of the real model on the real link. The kernels are in the cache, and only one
method runs at a time.
"""

import subprocess
import sys
from dataclasses import asdict, replace
from functools import partial

import msgspec
import torch
import torch.distributed as dist
from torch import nn

from benchmarks.steps.report import CHOSEN, FIRST_TIMED_STEP, HIDDEN, LONGEST_DDP_STEP, to_loss
from benchmarks.steps.timing import Cluster, Method, make_step, mean_seconds, on_cluster, prepare, scaled
from benchmarks.support.accelerator import gpt2
from benchmarks.support.results import Results, Row
from benchmarks.support.training import DDP, NO_EXCHANGE
from relaxc import units
from relaxc.background import BackgroundCall
from relaxc.choice import search
from relaxc.planner import ladder
from relaxc.planner.inquiry import Predictions, Question, period_of
from relaxc.planner.network import network_from_rates
from relaxc.planner.profile.profile import estimated_profile
from relaxc.planner.traffic import gpt2_parameters
from relaxc.training.plan import Plan

RESULTS = Results.beside(__file__)
CLUSTERS = {
    Cluster(hosts=4, mbit=100, delay="25ms", seconds=0.5): 64,
    Cluster(hosts=4, mbit=1000, delay="200us", seconds=0.5): 256,
    Cluster(hosts=4, mbit=10_000, delay="200us", seconds=0.5): 256,
    Cluster(hosts=4, mbit=100_000, delay="200us", seconds=0.5): 1024,
    Cluster(hosts=2, mbit=1000, delay="200us", seconds=0.5, per_host=4): 256,
    Cluster(hosts=4, mbit=10_000, delay="100ms", seconds=0.05): 1024,
}
"""The scale of each cluster. A fast link or a short step needs a small model, or else the steps would measure how fast
two cores move the bytes of all hosts. A slow link needs a large model, or else one packet would take too long."""
PARAMETERS = gpt2_parameters(12, 768, 50257, 1024)
TIMED_SECONDS = 15
PLAUSIBLE, MOST_RUNGS = 1.25, 2
"""A rung is measured if its predicted time to a loss is within this factor of the best one, and among the shortest."""


def timed_steps(period: int, seconds: float) -> int:
    """Return the steps of the whole periods that take about TIMED_SECONDS, if a step takes `seconds`."""
    return period * max(1, round(TIMED_SECONDS / seconds / period))


def time_method(cluster: Cluster, spec: str, seconds: float) -> Row:
    """Time a method whose step takes about `seconds`. The first exchange has started before the first timed step."""
    torch.manual_seed(0)
    step = make_step(Method(spec), gpt2(CLUSTERS[cluster], cluster.seconds), CLUSTERS[cluster])
    period = 1 if spec in (DDP, NO_EXCHANGE) else period_of(ladder.manifest_of(spec), cluster.hosts)
    dist.barrier()
    return {"step": mean_seconds(step, period + 2, timed_steps(period, seconds))}


def scale_the_choice(scale: int) -> None:
    """Let this process ask about GPT-2's real shapes, and take scaled plans."""
    ask, plan_of = search.ask, search.Search.plan

    def ask_about_gpt2(question: Question, is_idle: bool) -> BackgroundCall[Predictions]:
        shapes = zip(question.parameters, PARAMETERS, strict=True)
        parameters = tuple(replace(parameter, shape=real.shape) for parameter, real in shapes)
        return ask(msgspec.structs.replace(question, parameters=parameters, device="cuda", spare_memory=None), is_idle)

    def scaled_plan(own_search: search.Search, rung: int) -> Plan | None:
        plan = plan_of(own_search, rung)
        return plan and replace(plan, manifest=scaled(plan.manifest, scale))

    search.ask, search.Search.plan = ask_about_gpt2, scaled_plan


def time_choice(cluster: Cluster, scale: int) -> Row:
    """Train with torch's class, which `relaxc run` has replaced."""
    scale_the_choice(scale)
    torch.manual_seed(0)
    model = nn.parallel.DistributedDataParallel(gpt2(scale, cluster.seconds), bucket_cap_mb=25 / scale)
    optimizer, rungs = torch.optim.SGD(model.parameters(), lr=1e-6, momentum=0.9, fused=True), []

    def step() -> None:
        model(torch.zeros(())).backward()
        optimizer.step()
        optimizer.zero_grad()
        rungs.append(model._watched.rung)  # noqa: SLF001 - plans of a text have no name

    first = mean_seconds(step, 1, 1)  # No run switches before its third step.
    mean_seconds(step, 0, FIRST_TIMED_STEP - 2)
    seconds = mean_seconds(step, 0, timed_steps(period_of(model.plan.manifest, cluster.hosts), cluster.seconds))
    chosen = ladder.shipped().specs[rungs[-1]]
    median, since = ladder.efficiency_of(chosen, cluster.hosts).median, rungs.index(rungs[-1])
    return {"step": seconds, "chosen": chosen, "since": since, "efficiency": median, "first_rung": first}


def rivals(cluster: Cluster, run: Row, alone: float) -> list[ladder.Prediction]:
    """Return the rungs that may reach a loss sooner than a run without a spec.

    No step is shorter than the computing `alone`. So a rung with a low efficiency needs no measurement, and neither
    does the run's own rung if the run has hidden its exchange.
    """
    profile = estimated_profile(PARAMETERS, cluster.seconds, "cuda")
    network = network_from_rates(1e6 * cluster.mbit, units.seconds(*units.measure(cluster.delay)), cluster.per_host)
    predicted = ladder.choose(ladder.Target(profile, network, cluster.hosts * cluster.per_host))
    possible = [
        rung
        for rung in predicted.predictions[1:]
        if (HIDDEN if rung.spec == run["chosen"] else 1) * alone / rung.efficiency.median < to_loss(run)
        and rung.time_to_loss <= PLAUSIBLE * predicted.best.time_to_loss
    ]
    return sorted(possible, key=lambda rung: rung.time_to_loss)[:MOST_RUNGS]


def measure_method(cluster: Cluster, spec: str, seconds: float, efficiency: float = 1.0) -> Row:
    prepare({spec: Method(spec)}, CLUSTERS[cluster])
    timed = partial(on_cluster, cluster, partial(time_method, cluster, spec, seconds), CLUSTERS[cluster])
    return RESULTS.measure(lambda: timed() | {"efficiency": efficiency}, method=spec, **asdict(cluster))


def measure_others(cluster: Cluster) -> None:
    """Time the methods that the run without a spec is compared with."""
    run = RESULTS.one(method=CHOSEN, **asdict(cluster))
    alone = measure_method(cluster, NO_EXCHANGE, 2 * cluster.seconds)["step"]  # Half as many steps suffice.
    if run["first_rung"] <= LONGEST_DDP_STEP:
        measure_method(cluster, DDP, run["first_rung"])
    for rung in rivals(cluster, run, alone):
        measure_method(cluster, rung.spec, rung.step, rung.efficiency.median)


def measure() -> None:
    prepare({spec: Method(spec) for spec in ladder.shipped().specs}, 1)
    if len(RESULTS.rows(method=CHOSEN)) < len(CLUSTERS):
        launcher = [sys.executable, "-m", "relaxc", "run", "--up-to", "fastest", "--"]
        subprocess.run([*launcher, sys.executable, "-m", __name__], check=True)
    for cluster in CLUSTERS:
        measure_others(cluster)


if __name__ == "__main__":  # under `relaxc run`
    prepare({}, 1)
    for each, divisor in CLUSTERS.items():
        chooses = partial(time_choice, each, divisor)
        RESULTS.measure(partial(on_cluster, each, chooses, divisor), method=CHOSEN, **asdict(each))
