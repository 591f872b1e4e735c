"""Measures a step of GPT-2 with each plan that compresses gradients, and computes the bounds that the link sets.

The *bound of the bytes* assumes that the link is busy from the start of the backward pass. But no plan can send a
gradient before it exists. GPT-2's backward pass begins with the output layer, which shares its weight with the
embedding. So the gradient of this weight is complete only at the end of the pass. The *bound of the gradients* includes
the waits for the gradients.
"""

import math
from dataclasses import asdict
from functools import partial

from benchmarks.step_time.steps.timing import Cluster, Method, time_steps
from benchmarks.support.accelerator import FORWARD_FRACTION
from benchmarks.support.gpt2 import gpt2_layers
from benchmarks.support.results import Results, Row
from benchmarks.support.timing import rounded
from benchmarks.support.training import NO_EXCHANGE
from relaxc.compiler import pipeline
from relaxc.model.profile import estimated_profile
from relaxc.plan.schedule.mean_bytes import mean_bytes
from relaxc.predict.network import BITS_ON_A_LINK
from relaxc.predict.simulator.forecast import Forecast
from relaxc.predict.traffic import gpt2_parameters

RESULTS = Results.beside(__file__)
SPECS = ("bf16", "four_bits", "three_bits", "two_bits", "low_rank")
CLUSTERS = {
    Cluster(hosts=4, mbit=1000, delay="200us", seconds=0.5): 64,
    Cluster(hosts=4, mbit=10_000, delay="200us", seconds=0.5): 256,
}
"""The scale of each cluster. A fast link needs a small model, or else the steps would measure how fast two cores move
the bytes of all hosts. A slow link needs a large model, or else one packet would take too long."""


def seconds_of_bytes(spec: str, cluster: Cluster) -> float:
    """Return the time for which the bytes of a step occupy the link, with the headers and acknowledgements of TCP."""
    manifest = pipeline.manifest_of(pipeline.read_spec(spec), {}, "plan")
    schedule = Forecast(manifest, estimated_profile(gpt2_parameters(), cluster.seconds), cluster.hosts).schedule
    return mean_bytes(schedule).size * BITS_ON_A_LINK / (1e6 * cluster.mbit)


def end_of_last_gradient(sending: float, computing: float) -> float:
    """Return the time at which a link has sent all gradients, if it sends each one as soon as it exists."""
    layers = [(sum(map(math.prod, shapes)), work) for shapes, work in gpt2_layers(1)]
    all_elements, all_work = map(sum, zip(*layers, strict=True))
    ready = sent = FORWARD_FRACTION * computing
    for elements, work in reversed(layers):
        ready += (1 - FORWARD_FRACTION) * computing * work / all_work
        sent = max(sent, ready) + sending * elements / all_elements
    return sent


def bounds(spec: str, cluster: Cluster) -> Row:
    sending = seconds_of_bytes(spec, cluster)
    return {
        "bytes": rounded(max(cluster.seconds, FORWARD_FRACTION * cluster.seconds + sending)),
        "gradients": rounded(end_of_last_gradient(sending, cluster.seconds)),
    }


def steps_and_bounds(cluster: Cluster) -> Row:
    steps = time_steps(cluster, {spec: Method(spec) for spec in (NO_EXCHANGE, *SPECS)}, CLUSTERS[cluster])
    return steps | {"bounds": {spec: bounds(spec, cluster) for spec in SPECS}}


def measure() -> None:
    for cluster in CLUSTERS:
        RESULTS.measure(partial(steps_and_bounds, cluster), **asdict(cluster))
