"""Measures the time of a step on emulated hosts."""

import statistics
import time
from collections.abc import Mapping
from dataclasses import replace
from functools import cache
from itertools import pairwise
from pathlib import Path

import msgspec
import torch
import torch.distributed as dist
from torch import nn

import relaxc
from benchmarks.papers.bagua.layers import layers_of
from benchmarks.papers.bagua.models import timed_model
from benchmarks.papers.bagua.settings import (
    ABLATION_HOSTS,
    ABLATION_WORKERS,
    ALGORITHMS,
    ASYNCHRONOUS,
    COMPUTATION,
    DDP,
    VARIANTS,
    WORKERS,
    Variant,
)
from benchmarks.support.accelerator import Accelerated
from benchmarks.support.results import Row
from benchmarks.support.workers import on_workers

WARM_UP = 2
"""Steps that are not timed. TCP opens its window in them, and DDP orders its buckets."""
STEPS = 6
"""The timed steps of a synchronous plan."""
AVERAGES = 4
"""An asynchronous plan runs until it has completed about this number of averages."""

compiled = cache(relaxc.compile)


def time_algorithms(model: str, link: str) -> dict[str, Row]:
    """Time DDP and each algorithm, with one worker on each host. `qadam` is timed after its warm-up."""
    specs = {name: name for name in ALGORITHMS} | {"qadam": "relax with qadam { warmup = 1 }"}
    return time_plans({DDP: None} | {name: compiled(spec) for name, spec in specs.items()}, model, WORKERS, link)


def time_variants(model: str, link: str) -> dict[str, Row]:
    """Time each variant of the ablation, with several workers on each host."""
    per_host = ABLATION_WORKERS // ABLATION_HOSTS
    plans = {name: plan_of(variant) for name, variant in VARIANTS.items()}
    return time_plans(plans, model, ABLATION_WORKERS, link, per_host)


def plan_of(variant: Variant) -> relaxc.Plan:
    """Compile a variant. A spec has no setting for the size of buckets, so the size is replaced in the manifest."""
    plan = compiled(f"relax gradients {{ compress = {variant.codec}, feedback = none, route = all }}")
    if variant.bucket_bytes is None:
        return plan
    sizes = dict.fromkeys(("first_bucket_bytes", "bucket_bytes", "compressed_bucket_bytes"), variant.bucket_bytes)
    return replace(plan, manifest=msgspec.structs.replace(plan.manifest, **sizes))


def time_plans(
    plans: Mapping[str, relaxc.Plan | None], model: str, workers: int, link: str, per_host: int = 1
) -> dict[str, Row]:
    """Time the plans one after another on the same workers. None stands for DDP."""
    layers = layers_of(*timed_model(model))
    torch.optim.SGD([torch.zeros(1)])  # the first optimizer imports much of torch; the workers inherit it

    def time_all() -> dict[str, Row]:
        rows: dict[str, Row] = {}
        for name, plan in plans.items():
            steps = _asynchronous_steps(rows[DDP]) if name == ASYNCHRONOUS else STEPS
            variant = VARIANTS.get(name, Variant("process", bucket_bytes=None))
            rows[name] = _time_steps(plan, Accelerated(layers, COMPUTATION), steps, variant)
        return rows

    return on_workers(time_all, workers, link, per_host)


def _asynchronous_steps(ddp: Row) -> int:
    """Return the number of steps for AVERAGES averages, each of which takes about as long as a step of DDP.

    All workers get the estimate of rank 0.
    """
    steps = torch.tensor(round(AVERAGES * (ddp["milliseconds"] / 1000 / COMPUTATION + 2)))
    dist.broadcast(steps, 0)
    return int(steps)


def _waited_for_cpu() -> float:
    """Return the seconds in which this thread was ready to run, while other threads had the cores."""
    return int(Path("/proc/thread-self/schedstat").read_text().split()[1]) / 1e9


def _wrap(model: nn.Module, plan: relaxc.Plan | None, variant: Variant) -> nn.Module:
    """Wrap the model in relaxc's or in torch's DDP. DDP's buckets get the same size as the plan's buckets."""
    if plan is None:
        return nn.parallel.DistributedDataParallel(model)
    megabytes = variant.bucket_bytes and variant.bucket_bytes / 2**20
    options = {"bucket_cap_mb": megabytes, "worker_per": variant.worker_per, "advise": False}
    return relaxc.DistributedDataParallel(model, spec=plan, **options)


def _time_steps(plan: relaxc.Plan | None, model: nn.Module, steps: int, variant: Variant) -> Row:
    optimizer = torch.optim.SGD(model.parameters(), 1e-6, fused=True)
    module = _wrap(model, plan, variant)
    relaxed = plan and module.attach(optimizer)
    ends, waits, averages = [], [], []
    for _ in range(WARM_UP + steps):
        module(torch.zeros(())).backward()
        optimizer.step()
        optimizer.zero_grad()
        ends.append(time.monotonic())
        waits.append(_waited_for_cpu())
        averages.append(relaxed.stats().get("applied", 0) if relaxed else 0)
    seconds = [end - start for start, end in pairwise(ends[WARM_UP - 1 :])]
    row: Row = {"milliseconds": round(1000 * statistics.median(seconds))}
    row["range"] = [round(1000 * min(seconds)), round(1000 * max(seconds))]
    row["waited_for_cpu"] = round(1000 * (waits[-1] - waits[WARM_UP - 1]) / steps)
    if relaxed:
        if buckets := relaxed.stats()["buckets"]:
            row["buckets"] = buckets
        if "applied" in relaxed.stats():
            row["steps_per_average"] = steps_per_average(averages)
        module.detach()
    return row


def steps_per_average(averages: list[int]) -> float:
    """Return the mean steps between two averages. `averages` has the number of applied averages after each step."""
    first, last = averages.index(1), averages.index(averages[-1])
    return round((last - first) / (averages[-1] - 1), 2)
