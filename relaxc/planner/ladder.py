"""Chooses the plan that reaches a loss soonest. `relaxc run` and `relaxc tune` both call `choose`.

The candidates are the *rungs* of specs/ladder.toml, from the most exact plan to the most relaxed one. The time to a
loss is the predicted time of a step divided by the plan's median efficiency: 0.4 s at an efficiency of 0.8 count as
0.5 s. A *limit* is the last rung that may be chosen; the user sets it with `--up-to`. Equal arguments give equal
results, and no function needs torch or a C++ compiler.
"""

from __future__ import annotations

import math
import shlex
from collections.abc import Sequence
from dataclasses import dataclass, replace
from difflib import get_close_matches
from functools import cache, lru_cache

import msgspec

from relaxc import pipeline
from relaxc.manifest import Manifest, decode, encode
from relaxc.planner.measurements import ALONE, DDP, WORKERS, Efficiency, measured, source_of
from relaxc.planner.network import Network
from relaxc.planner.predict.forecast import Forecast, parameters_of
from relaxc.planner.predict.machine import CORES, processor_of
from relaxc.planner.profile.profile import Profile
from relaxc.protocol.parameters import Parameter
from relaxc.resources import folder
from relaxc.schedule.buckets import BUCKETS_IN_A_MODEL, GROWTH_WITH_THE_MODEL
from relaxc.schedule.mean_bytes import ddp_bytes, host_mean_bytes
from relaxc.schedule.memory_use import count_memory
from relaxc.schedule.routes import full_bytes
from relaxc.units import format_bytes, format_seconds

FASTEST = "fastest"
"""The value of `--up-to` that allows all rungs."""
MUCH_FASTER = 1.25
"""A rung beyond the limit is offered if it reaches a loss this many times as fast as the chosen rung."""
RATE_RANGE, BISECTIONS = 4096, 10
"""`link_rate` searches rates that differ by up to this factor. The bisections leave an error below 1 %."""


class Rung(msgspec.Struct, frozen=True):
    """A plan of the ladder. The comments of specs/ladder.toml describe the fields."""

    name: str
    spec: str
    change: str


class Ladder(msgspec.Struct, frozen=True):
    """The content of specs/ladder.toml, whose comments describe the fields."""

    rungs: tuple[Rung, ...] = msgspec.field(name="rung")
    default_limit: str
    precision_limit: str
    tolerance: float

    @property
    def names(self) -> list[str]:
        return [rung.name for rung in self.rungs]

    @property
    def specs(self) -> list[str]:
        return [rung.spec for rung in self.rungs]

    @property
    def last_of_precision(self) -> int:
        """The position of the last rung that changes only the precision of gradients."""
        return self.names.index(self.precision_limit)

    def limit(self, up_to: str | None = None) -> int:
        """Return the position of the last rung that `up_to` allows. None allows the default tier.

        Raises:
            ValueError: `up_to` is neither the name of a rung nor `fastest`.
        """
        if up_to == FASTEST:
            return len(self.rungs) - 1
        name = self.default_limit if up_to is None else up_to
        if name not in self.names:
            similar = get_close_matches(str(name), [*self.names, FASTEST], n=1)
            guess = f" (did you mean {similar[0]}?)" if similar else ""
            raise ValueError(f"{name!r} is not a rung{guess}. Give one of {', '.join(self.names)}, or {FASTEST}")
        return self.names.index(name)


@dataclass(frozen=True)
class Target:
    """The model and the cluster for which a plan is chosen."""

    profile: Profile
    """The parameters and the seconds of computing. `estimated_profile` makes it without a model."""
    network: Network
    """The link of each host, and the number of processes on a host. `network_from_rates` makes it."""
    workers: int
    """The processes on all hosts. The shards of a replica count as one process."""
    cores: int = CORES
    """The cores of each process. They matter only if the CPU runs the kernels."""
    free_memory: int | None = None
    """The bytes that a plan may take beside the model. None stands for any amount."""
    has_sites: bool = False
    """Whether each worker has another kind of data. If so, only the tasks with data by site give the efficiencies."""

    @property
    def hosts(self) -> int:
        return self.workers // self.network.per_machine


@dataclass(frozen=True)
class Prediction:
    """The prediction for one plan."""

    spec: str
    """The name of a spec of the library, or the text of a spec."""
    step: float
    """The seconds of a step, on average."""
    bytes: float
    """The bytes that leave a host in a step, on average. On a single host, the bytes that leave a process."""
    share: float
    """`bytes` as a share of DDP's bytes."""
    memory: int
    """The bytes that each process needs beside the model, its gradients and its optimizer."""
    workers: int
    """The number of workers that `efficiency` applies to. A host that acts as one worker counts once."""
    efficiency: Efficiency | None
    """None if it was not measured."""
    ruled_out: str = ""
    """Why the plan can't be chosen."""
    has_sites: bool = False
    """Whether `efficiency` comes only from the tasks in which each worker has another kind of data."""

    @property
    def time_to_loss(self) -> float:
        """The seconds in which the plan learns as much as DDP does in one step, at the plan's median efficiency."""
        return self.step / self.efficiency.median if self.efficiency and self.efficiency.median else math.inf

    @property
    def is_extrapolated(self) -> bool:
        """Whether the efficiency was measured only with fewer workers."""
        return self.spec != DDP and self.efficiency is not None and self.workers > WORKERS

    @property
    def option(self) -> str:
        """The option of `relaxc run` that trains with this plan."""
        return f"--spec {shlex.quote(self.spec)}"

    @property
    def rung(self) -> Rung:
        """The rung of the ladder that has this spec."""
        return shipped().rungs[shipped().specs.index(self.spec)]

    @property
    def description(self) -> str:
        """Sentences that say what this rung changes, and what it gains and costs. The first one is in lower case."""
        text = (
            f"{self.rung.change}. The plan sends {100 * self.share:.3g} % of DDP's bytes, and a step is predicted to "
            f"take {format_seconds(self.step)}"
        )
        if shipped().rungs.index(self.rung) <= shipped().limit():
            return text
        return (
            f"{text}. {self._evidence}. Your training may have a lower efficiency, and end with a higher loss than "
            "with DDP"
        )

    @property
    def _evidence(self) -> str:
        """A sentence with the efficiency as it was measured, without any extrapolation."""
        if (efficiency := measured(self.spec, self.has_sites)) is None:
            return "The plan's efficiency was not measured"
        tasks = "tasks in which the workers' data differ" if self.has_sites else "tasks"
        note = ", and more workers usually lower it" if self.is_extrapolated else ""
        return (
            f"On relaxc's benchmark {tasks}, the plan's median efficiency (DDP's steps to a loss, divided by the "
            f"plan's steps) with {WORKERS} workers was {efficiency}{note}"
        )

    @property
    def offer(self) -> str:
        """Sentences that offer this rung to a user whose limit excludes it."""
        name = self.rung.name
        return f"`--up-to {name}` allows a faster plan, in which {self.description}"


@dataclass(frozen=True)
class Choice:
    """The result of `choose`."""

    predictions: tuple[Prediction, ...]
    """All rungs in the order of the ladder. The first one computes the same results as DDP, in the same time."""
    best: Prediction
    """The choice among the rungs up to the limit."""
    best_without_limit: Prediction
    alone: Prediction
    """One host that trains with its own batches and without a network."""

    @property
    def alone_is_faster(self) -> bool:
        return self.alone.time_to_loss * (1 + shipped().tolerance) < self.best.time_to_loss

    def much_faster_than(self, time_to_loss: float) -> Prediction | None:
        """Return the best rung beyond the limit, if its time to a loss is much shorter than `time_to_loss`."""
        beyond = self.best_without_limit
        is_later = self.predictions.index(beyond) > self.predictions.index(self.best)
        is_much_faster = MUCH_FASTER * beyond.time_to_loss <= time_to_loss
        return beyond if is_later and is_much_faster and not beyond.ruled_out else None

    def time_ratio(self, rung: Prediction) -> float:
        """Return the time to a loss of a plan as a share of DDP's time."""
        return rung.time_to_loss / self.predictions[0].time_to_loss


@cache
def shipped() -> Ladder:
    """Read the ladder that comes with the library."""
    return msgspec.toml.decode((folder("specs") / "ladder.toml").read_bytes(), type=Ladder)


@cache
def manifest_of(spec: str) -> Manifest:
    """Return the manifest of a rung, without compiling its kernels."""
    return pipeline.manifest_of(source_of(spec), {}, "rung")


def choose(target: Target, limit: int | None = None) -> Choice:
    """Predict each rung, and choose the most exact one that comes close to the shortest time to a loss.

    If no rung fits into the memory, the choice is the rung that needs the least memory, and `attach` gives advice.

    Args:
        target: The model and the cluster.
        limit: The position of the last rung that may be chosen, from `Ladder.limit`. None allows all rungs.

    Example:
        >>> profile = estimated_profile(parameters, seconds=0.5, device="cuda")
        >>> network = network_from_rates(1e9, latency=200e-6, per_machine=4)
        >>> choose(Target(profile, network, workers=8, free_memory=4 << 30)).best.option
    """
    rungs = tuple(predict_rung(spec, manifest_of(spec), target) for spec in shipped().specs)
    allowed = rungs if limit is None else rungs[: limit + 1]
    of_one_host = efficiency_of(ALONE, target.hosts, target.has_sites) if target.hosts > 1 else None
    alone = Prediction(ALONE, target.profile.iteration, 0.0, 0.0, 0, target.hosts, of_one_host)
    return Choice(rungs, _best_of(allowed), _best_of(rungs), alone)


def _best_of(rungs: Sequence[Prediction]) -> Prediction:
    possible = [rung for rung in rungs if not rung.ruled_out]
    if not possible:
        return min(rungs, key=lambda rung: rung.memory)
    longest = (1 + shipped().tolerance) * min(rung.time_to_loss for rung in possible)
    return next(rung for rung in possible if rung.time_to_loss <= longest)


def predict_rung(spec: str, manifest: Manifest, target: Target) -> Prediction:
    """Predict any plan as `choose` predicts a rung. `spec` is the plan's name in the tables of efficiencies.

    An asynchronous plan gets no efficiency, since its efficiency depends on the link.

    Raises:
        ModelError: RX0401, if no statement governs a parameter.
    """
    forecast, parameters = _forecast(manifest, target), parameters_of(target.profile)
    sent, workers = _sent_bytes(forecast, target), forecast.schedule.workers
    memory = _memory(encode(manifest), parameters, workers)
    efficiency = None if manifest.has_asynchronous_exchanges else efficiency_of(spec, workers, target.has_sites)
    reason = "" if efficiency else "its efficiency was not measured"
    if target.free_memory is not None and memory > target.free_memory:
        reason = f"it needs {format_bytes(memory)}, and {format_bytes(target.free_memory)} are free"
    share = sent / (target.profile.shards * ddp_bytes(parameters, target.workers) or 1)
    return Prediction(
        spec, _seconds(forecast, target), sent, share, memory, workers, efficiency, reason, target.has_sites
    )


def link_rate(manifest: Manifest, target: Target, seconds: float) -> float:
    """Infer the link's rate in bits per second: the rate at which a running plan's prediction equals a measurement.

    The rate in `target.network` is ignored. If the link is too fast to affect the measurement, the result is thousands
    of times the rate that the plan needs.

    Args:
        manifest: The running plan.
        target: The model and the cluster, with the measured latency.
        seconds: The time by which an average step exceeds its computing.
    """
    forecast, computing = _forecast(manifest, target), target.profile.iteration
    slow = 8 * max(_sent_bytes(forecast, target), 1) / (max(seconds, 0.0) + computing)  # a rate that is surely too low
    fast = slow * RATE_RANGE
    for _ in range(BISECTIONS):
        rate = math.sqrt(slow * fast)
        step = _seconds(forecast, replace(target, network=target.network.with_rate(rate)))
        slow, fast = (rate, fast) if step - computing > seconds else (slow, rate)
    return math.sqrt(slow * fast)


def _forecast(manifest: Manifest, target: Target) -> Forecast:
    """Return the forecast of a plan. A very large model gets larger buckets, since fewer are predicted faster."""
    largest = BUCKETS_IN_A_MODEL * GROWTH_WITH_THE_MODEL * manifest.coded_bucket_bytes
    growth = max(full_bytes(parameters_of(target.profile)) / largest, 1)
    bucket, piece = int(growth * manifest.coded_bucket_bytes), int(growth * manifest.piece_bytes)
    grown = msgspec.structs.replace(manifest, coded_bucket_bytes=bucket, piece_bytes=piece)
    return Forecast(grown, target.profile, target.workers, target.network.per_machine)


def _seconds(forecast: Forecast, target: Target) -> float:
    return forecast.seconds(target.network, processor_of(target.profile, target.network, target.cores))


def _sent_bytes(forecast: Forecast, target: Target) -> float:
    workers_share_links = 1 < target.hosts < forecast.schedule.workers
    per_host = target.network.per_machine if workers_share_links else 1
    return target.profile.shards * host_mean_bytes(forecast.schedule, per_host).size


@lru_cache(maxsize=32)
def _memory(manifest: bytes, parameters: tuple[Parameter, ...], workers: int) -> int:
    return count_memory(decode(manifest), parameters, workers).total


def efficiency_of(spec: str, workers: int, has_sites: bool = False) -> Efficiency | None:
    """Return the efficiency of a spec with this number of workers, or None if it was not measured.

    The efficiencies were measured with 4 workers. They are used for any number of workers, with one exception: with
    local steps and more workers, the additional steps are assumed to grow with the number of other workers. So if 4
    workers need 25 % more steps than DDP, 7 workers need 50 % more. With fewer than 4 workers a plan keeps its
    efficiency, since its delay remains. The efficiency of ALONE is extrapolated in both directions.

    Args:
        spec: The name of the spec in the tables of efficiencies, or ALONE.
        workers: The number of workers. A host that acts as one worker counts once.
        has_sites: Whether to use only the tasks in which each worker has another kind of data.
    """
    if spec == DDP or (spec != ALONE and workers == 1):
        return Efficiency(1.0, 1.0, 1.0)
    if (efficiency := measured(spec, has_sites)) is None:
        return None
    if spec != ALONE and (workers <= WORKERS or manifest_of(spec).keeps_replicas_equal):
        return efficiency
    growth = (workers - 1) / (WORKERS - 1)
    return Efficiency(*(value / (value + growth * (1 - value)) for value in efficiency))
