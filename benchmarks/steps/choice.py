"""Measures `relaxc run` without a spec against DDP and against the rungs that may be the best on each cluster.

The plans are scaled down as in timing.py. The ladder is asked about GPT-2's real shapes on a GPU, since the measured
times are the times of the real model on the real link. The kernels are in the cache.
"""

import json
import subprocess
import sys
import time
from dataclasses import asdict, replace
from functools import partial

import msgspec
import torch
import torch.distributed as dist
from torch import nn

from benchmarks.steps.timing import SCALE, Cluster, Method, Step, make_step, prepare, scaled
from benchmarks.support.accelerator import gpt2
from benchmarks.support.results import Results, Row
from benchmarks.support.timing import rounded
from benchmarks.support.training import DDP, NO_EXCHANGE
from benchmarks.support.workers import FORK, on_workers
from relaxc import units
from relaxc.ddp import choice
from relaxc.planner import ladder
from relaxc.planner.inquiry import Inquiry, Question
from relaxc.planner.network import network_from_rates
from relaxc.planner.profile.profile import estimated_profile
from relaxc.planner.traffic import gpt2_parameters

RESULTS = Results.beside(__file__)
CLUSTERS = (
    Cluster(hosts=4, mbit=100, delay="25ms", seconds=0.5),
    Cluster(hosts=4, mbit=1000, delay="200us", seconds=0.5),
    Cluster(hosts=4, mbit=10_000, delay="200us", seconds=0.5),
    Cluster(hosts=4, mbit=100_000, delay="200us", seconds=0.5),
    Cluster(hosts=2, mbit=1000, delay="200us", seconds=0.5, per_host=4),
    Cluster(hosts=4, mbit=10_000, delay="100ms", seconds=0.05),
)
PARAMETERS = gpt2_parameters(12, 768, 50257, 1024)
FIRST_TIMED_STEP = 30
PLAUSIBLE, MOST_RUNGS = 1.5, 3
"""A rung is measured if its predicted time to a loss is within this factor of the best one, and among the shortest."""


def mean_seconds(step: Step, warm_up: int, timed: int) -> float:
    for _ in range(warm_up):
        step()
    start = time.monotonic()
    for _ in range(timed):
        step()
    seconds = torch.tensor((time.monotonic() - start) / timed)
    dist.all_reduce(seconds)
    return rounded(seconds.item() / dist.get_world_size())


def on_cluster(cluster: Cluster, function: partial[Row]) -> Row:
    link = f"{cluster.mbit / SCALE}Mbps, {cluster.delay}"
    return on_workers(function, cluster.hosts * cluster.per_host, link, cluster.per_host)


def time_method(cluster: Cluster, spec: str, predicted: float) -> Row:
    """Time whole periods for about four seconds. A step of many seconds needs no warm-up."""
    torch.manual_seed(0)
    step = make_step(Method(spec), gpt2(SCALE, cluster.seconds), SCALE)
    span = 1 if spec in (DDP, NO_EXCHANGE) else choice.span_of(ladder.manifest_of(spec), cluster.hosts)
    dist.barrier()
    return {"step": mean_seconds(step, (span + 2) * (predicted < 10), span * max(1, round(4 / predicted / span)))}


def ask_about_gpt2(question: Question) -> Inquiry:
    parameters = tuple(replace(p, shape=real.shape) for p, real in zip(question.parameters, PARAMETERS, strict=True))
    manifest = scaled(question.manifest, 1 / SCALE)
    real = {"parameters": parameters, "manifest": manifest, "device": "cuda", "spare_memory": None}
    return Inquiry(msgspec.structs.replace(question, **real))


def time_choice(cluster: Cluster) -> Row:
    """Train with torch's class, which `relaxc run` has replaced."""
    open_plan, compile = choice.open_plan, choice.relaxc.compile
    choice.open_plan = lambda folder: replace(plan := open_plan(folder), manifest=scaled(plan.manifest, SCALE))
    choice.relaxc.compile = lambda spec: replace(plan := compile(spec), manifest=scaled(plan.manifest, SCALE))
    choice.Inquiry = ask_about_gpt2
    torch.manual_seed(0)
    model = nn.parallel.DistributedDataParallel(gpt2(SCALE, cluster.seconds))
    optimizer, rungs = torch.optim.SGD(model.parameters(), lr=1e-6, momentum=0.9, fused=True), []

    def step() -> None:
        model(torch.zeros(())).backward()
        optimizer.step()
        optimizer.zero_grad()
        rungs.append(model.relaxed._attachment.choice["rung"])  # noqa: SLF001 - plans of a text have no name

    mean_seconds(step, 0, FIRST_TIMED_STEP)
    span = choice.span_of(model.plan.manifest, cluster.hosts)
    seconds = mean_seconds(step, 0, span * max(1, round(8 / cluster.seconds / span)))
    return {"step": seconds, "chosen": ladder.shipped().rungs[rungs[-1]], "since": rungs.index(rungs[-1])}


def under_relaxc_run(cluster: Cluster) -> Row:
    script = [sys.executable, "-m", "benchmarks.steps.choice", json.dumps(asdict(cluster))]
    done = subprocess.run([sys.executable, "-m", "relaxc", "run", "--", *script], stdout=subprocess.PIPE, check=True)
    row = json.loads(done.stdout)
    return row | {"efficiency": ladder.efficiency_of(row["chosen"], cluster.hosts).low}


def measure_cluster(cluster: Cluster) -> None:
    profile = estimated_profile(PARAMETERS, cluster.seconds, "cuda")
    network = network_from_rates(1e6 * cluster.mbit, units.seconds(*units.measure(cluster.delay)), cluster.per_host)
    predicted = ladder.choose(ladder.Target(profile, network, cluster.hosts * cluster.per_host))
    nearest = sorted(predicted.rungs[1:], key=lambda rung: rung.time_to_loss)[:MOST_RUNGS]
    rungs = [rung for rung in nearest if rung.time_to_loss <= PLAUSIBLE * predicted.best.time_to_loss]
    methods = [(NO_EXCHANGE, cluster.seconds, 1.0), (DDP, predicted.rungs[0].step, 1.0)]
    RESULTS.measure(partial(under_relaxc_run, cluster), method="relaxc run", **asdict(cluster))
    for spec, seconds, efficiency in [*methods, *((rung.spec, rung.step, rung.efficiency.low) for rung in rungs)]:
        run = partial(on_cluster, cluster, partial(time_method, cluster, spec, seconds))
        RESULTS.measure(lambda run=run, low=efficiency: run() | {"efficiency": low}, method=spec, **asdict(cluster))


def measure() -> None:
    prepare({spec: Method(spec) for spec in ladder.shipped().rungs}, SCALE)
    # On the first cluster a step of DDP takes a minute, and the workers mostly wait. So it runs beside the others.
    slowest = FORK.Process(target=measure_cluster, args=CLUSTERS[:1])
    slowest.start()
    try:
        for cluster in CLUSTERS[1:]:
            measure_cluster(cluster)
        slowest.join()
    finally:
        slowest.kill()
    if slowest.exitcode:
        raise RuntimeError("the runs on the first cluster have failed; the error is printed above")


if __name__ == "__main__":
    prepare({"": Method(choice.FIRST_RUNG)}, SCALE)
    given = Cluster(**json.loads(sys.argv[1]))
    print(json.dumps(on_cluster(given, partial(time_choice, given))))
