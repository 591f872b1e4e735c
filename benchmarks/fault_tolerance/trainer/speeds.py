"""Times steps on three emulated accelerators with the speeds 3 : 3 : 1, of which one slows down during the run."""

import math
import os
from functools import partial
from itertools import pairwise
from statistics import median
from unittest.mock import patch

import relaxc
from benchmarks.fault_tolerance.trainer import script
from benchmarks.fault_tolerance.trainer.cluster import Cluster, cluster
from benchmarks.fault_tolerance.trainer.faults import NETWORK, distance_from, final_event
from benchmarks.support.results import Results, Row
from relaxc.integrations.trainer import shares

RESULTS = Results.beside(__file__)
SPEC = "allreduce"
MICRO_BATCHES = 14
FAST_SECONDS, SLOW_SECONDS = 0.2, 0.6
SLOWS_DOWN_AT, STEPS, TIMED = 12, 24, 6
"""After step SLOWS_DOWN_AT, host 0 is slow too. The last TIMED steps of each half are timed."""


def seconds_of(host: int, step: int) -> float:
    return SLOW_SECONDS if host == 2 or (host == 0 and step >= SLOWS_DOWN_AT) else FAST_SECONDS


def train(plan: relaxc.Plan | None) -> None:
    seconds = partial(seconds_of, int(os.environ["HOST"])) if plan else lambda _: 0
    trainer = script.make_trainer(seconds, max_steps=STEPS, gradient_accumulation_steps=MICRO_BATCHES)
    if plan is not None:
        trainer.add_callback(relaxc.ElasticCallback(trainer, os.environ["STORE"], plan, min_workers=3))
    script.train_and_record(trainer)


def summarize_steps(run: Cluster, end: int) -> Row:
    """Summarize the TIMED steps up to `end` by medians, since an epoch's last step has fewer micro-batches."""
    timed = [run.events(host, "step")[end - TIMED : end] for host in range(3)]
    return {
        "step": round(median(b["time"] - a["time"] for a, b in pairwise(timed[0])), 3),
        "ideal": round(MICRO_BATCHES / sum(1 / seconds_of(host, end - 1) for host in range(3)), 3),
        "shares": [int(median(len(event["losses"]) for event in events)) for events in timed],
    }


def run_with(follows_speeds: bool) -> Row:
    plan, min_speedup = relaxc.compile(SPEC), shares.MIN_SPEEDUP if follows_speeds else math.inf
    with cluster(4, NETWORK) as run, patch.object(shares, "MIN_SPEEDUP", min_speedup):
        run.start(3, partial(train, None))
        reference = final_event(run, 3)
        for host in range(3):
            run.start(host, partial(train, plan))
        final, *_ = [final_event(run, host) for host in range(3)]
        halves = {"before": summarize_steps(run, SLOWS_DOWN_AT), "after": summarize_steps(run, STEPS)}
        return {**halves, "distance": distance_from(reference, final)}


def measure() -> None:
    for follows_speeds in (True, False):
        RESULTS.measure(partial(run_with, follows_speeds), SPEC, follows_speeds=follows_speeds)
