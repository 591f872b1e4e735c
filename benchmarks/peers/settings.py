"""The networks of the study, the settings with which each library is tried, and the result files."""

from dataclasses import dataclass, field, replace
from typing import Any

from benchmarks.quality.trainer import STEPS
from benchmarks.steps.timing import Cluster
from benchmarks.support.results import Results

LOSSES, TIMES = Results.of_scripts(__file__, "steps", "times")
RUNS, SEEDS = (1, 2), (0, 1, 2)
COMPUTE_SECONDS = 0.5
"""The seconds for which a step computes on the emulated accelerator."""
DEFAULT, NAMED = "relaxc run", "relaxc run --spec"
DDP, HOOK, ALONE = "DDP", "DDP, best hook", "computing alone"


@dataclass(frozen=True)
class Network:
    """A cluster of the study.

    Attributes:
        key: The name in result files and for --network.
        name: The name in tables.
        scale: The factor by which the model and the bandwidth are scaled down. See benchmarks/steps/timing.py.
        ranks: The ranks of PowerSGD that suit the link, for a model of width 48.
        spec: The spec that relaxc's row NAMED gets on this network.
    """

    key: str
    name: str
    cluster: Cluster
    scale: int
    ranks: tuple[int, ...]
    spec: str


NETWORKS = {
    network.key: network
    for network in (
        Network("1G", "1 Gbit/s", Cluster(4, 1000, "200us", COMPUTE_SECONDS), 256, (1, 2, 4), "late_moments"),
        Network("10G", "10 Gbit/s", Cluster(4, 10_000, "200us", COMPUTE_SECONDS), 256, (2, 4), "late_embeddings"),
        Network(
            "2x8",
            "1 Gbit/s, 2 hosts x 8",
            Cluster(2, 1000, "200us", COMPUTE_SECONDS, per_host=8),
            256,
            (2,),
            "late_moments",
        ),
        Network("100M", "100 Mbit/s, 25 ms", Cluster(4, 100, "25ms", COMPUTE_SECONDS), 64, (1,), "late_signs"),
    )
}


@dataclass(frozen=True)
class Method:
    """A function of libraries.py with its arguments. `name` identifies this combination in result files."""

    name: str
    library: str
    options: dict[str, Any] = field(default_factory=dict)


@dataclass(frozen=True)
class Setting:
    """One way to train.

    Attributes:
        name: The name in tables.
        timed: The method whose step is timed.
        trained: The method that is trained for the step count, or None if the setting has DDP's mean and step count.
        period: The number of batches from one exchange of the whole model to the next.
        hidden: The number of batches in a period during which this exchange may run in the background.
        steps: The number of optimizer steps in a training run.
        accumulation: The number of batches in each optimizer step.
    """

    name: str
    timed: Method
    trained: Method | None = None
    period: int = 1
    hidden: int = 0
    steps: int = STEPS
    accumulation: int = 1


EACH_STEP = {"period": 1}
"""The options for timing a library with a period. `step_time` in study.py derives the step time for longer periods."""
NO_EXCHANGE = Method(ALONE, "alone")
PLAIN_DDP, FP16_HOOK = Method(DDP, "ddp"), Method("fp16 hook", "ddp", {"fp16": True})
HOROVOD = Method("Horovod", "horovod")
POST_LOCAL = Method("post-local SGD", "post_local_sgd", EACH_STEP)
TORCHFT = Method("torchft", "torchft", EACH_STEP)
HIVEMIND = Method("hivemind", "hivemind", EACH_STEP)
WITHOUT_SPEC = Method(DEFAULT, "relaxc")


def with_spec(spec: str) -> Setting:
    """Return the setting of a run of relaxc with this spec."""
    return Setting(f"`{spec}`", Method(spec, "relaxc"), Method(spec, "relaxc"))


def powersgd(rank: int) -> Setting:
    name, options = f"PowerSGD, rank {rank}", {"rank": rank}
    return Setting(name, Method(name, "powersgd_in_buckets", options), Method(name, "powersgd", options))


def accumulation(batches: int, steps: int) -> Setting:
    trained = with_spec("allreduce").trained  # A larger batch has the same gradients.
    return Setting(f"{batches} batches, fp16 hook", FP16_HOOK, trained, batches, steps=steps, accumulation=batches)


def post_local(period: int) -> Setting:
    trained = Method(f"post-local SGD, period {period}", "post_local_sgd", {"period": period})
    return Setting(f"period {period}", POST_LOCAL, trained, period)


def diloco(period: int, fragments: int = 1, delay: int = 0) -> Setting:
    name = f"period {period}" + (f", {fragments} fragments, delay {delay}" if delay else "")
    trained = Method(f"DiLoCo, {name}", "torchft", {"period": period, "fragments": fragments, "delay": delay})
    return Setting(name, TORCHFT, trained, period, hidden=fragments * delay)


def in_background(period: int) -> Setting:
    trained = Method(f"delta rule, period {period}", "delta_rule", {"period": period})
    return Setting(f"period {period}, in the background", HIVEMIND, trained, period, hidden=period)


def libraries_on(network: Network) -> dict[str, list[Setting]]:
    """Return the settings of each library other than relaxc.

    With 4 hosts, each list has periods for 10 Gbit/s, 1 Gbit/s and 100 Mbit/s. On these links, an exchange of the
    model in f32 takes about as long as 1, 12 and 120 batches. Between 2 hosts it takes 8 batches.
    """
    if network.cluster.hosts == 4:
        accumulations = [accumulation(2, 500), accumulation(8, 250), accumulation(32, 125)]
        local, background = (8, 40, 250), (1, 2, 3, 8, 64, 80)
        streams = [diloco(4, 2, 1), diloco(10), diloco(24, 4, 3), replace(diloco(160, 4, 32), steps=2 * STEPS)]
    else:
        accumulations = [accumulation(2, 500), accumulation(4, 250)]
        local, background, streams = (25, 50), (4, 6), [diloco(12, 4, 2), diloco(24, 4, 2)]
    return {
        "hivemind": [in_background(period) for period in background],
        "torchft's DiLoCo": streams,
        "post-local SGD": [post_local(period) for period in local],
        "DDP, accumulation": accumulations,
        HOOK: [Setting("fp16 hook", FP16_HOOK), *map(powersgd, network.ranks)],
        "Horovod": [Setting("fp16", HOROVOD)],
        DDP: [Setting("no hook", PLAIN_DDP)],
    }
