"""Measures a step of DDP with GPT-2 at its full size, on a link that is both fast and long, beside its prediction.

Gloo's all-reduce has a fixed number of bytes in flight. A model that is scaled down doesn't reach this limit.
"""

from dataclasses import asdict

from benchmarks.step_time.steps.timing import Cluster, make_step, mean_seconds, on_cluster
from benchmarks.support import training
from benchmarks.support.gpt2 import gpt2
from benchmarks.support.results import Results, Row
from benchmarks.support.timing import rounded
from relaxc.model.profile import estimated_profile
from relaxc.predict.efficiency import DDP
from relaxc.predict.network_text import parse_network
from relaxc.predict.ranking import Target, manifest_of, predict_plan
from relaxc.predict.traffic import gpt2_parameters

RESULTS = Results.beside(__file__)
CLUSTER = Cluster(hosts=2, mbit=10_000, delay="25ms", seconds=0.1)
WARM_UP, TIMED = 2, 3
"""DDP has one bucket in its first step, and arranges its buckets in the second step."""


def predicted(device: str) -> float:
    profile = estimated_profile(gpt2_parameters(), CLUSTER.seconds, device)
    target = Target(profile, parse_network(CLUSTER.link(scale=1)), CLUSTER.hosts)
    return rounded(predict_plan(DDP, manifest_of(DDP), target).step)


def on_worker() -> Row:
    step = make_step(training.DDP, gpt2(1, CLUSTER.seconds), scale=1)
    return {"measured": mean_seconds(step, WARM_UP, TIMED)}


def measure() -> None:
    predictions = {"predicted_for_gloo": predicted("cpu"), "predicted_for_nccl": predicted("cuda")}
    RESULTS.measure(lambda: on_cluster(CLUSTER, on_worker, scale=1) | predictions, **asdict(CLUSTER))
