"""Predicts the rungs of the ladder for a running script, from the times that the script's steps have taken.

The predictions take seconds, so a run calls `answer` in a background process.
"""

from __future__ import annotations

import math
from dataclasses import replace
from typing import TYPE_CHECKING

import msgspec

from relaxc.manifest import Manifest, ModelTrace
from relaxc.protocol.parameters import Parameter

if TYPE_CHECKING:
    from relaxc.planner.ladder import Prediction, Target

NOTABLE_FACTOR = 1.15
"""The smallest ratio of two times that counts as a difference. A smaller ratio may be noise or an error of a
prediction. The run tries a rung only if it is predicted to reach a loss this many times as fast as the running plan."""
FASTEST_LINK = 400e9
"""The highest rate that is inferred for a link, in bits per second. The log doesn't print this rate."""
COPY_RATE = 100e9
"""The bits per second between a GPU and its host, for workers that offload."""


class Question(msgspec.Struct, frozen=True, kw_only=True):
    """The running exchange and its measurements. `computing` and `waiting` are in seconds per step."""

    running: int | Manifest
    """The position of the rung that sends as many bytes as the running exchange, or the plan that the user gave."""
    parameters: tuple[Parameter, ...]
    trace: ModelTrace | None
    device: str
    offloads: bool
    hosts: int
    per_host: int
    computing: float
    waiting: float
    passes: float
    """The backward passes of a step."""
    exchanges: float
    """The passes of a step outside of no_sync(). An exchange can overlap only with its own pass."""
    overlaps: bool = True
    """Whether an exchange begins during the backward pass."""
    latency: float
    spare_memory: int | None
    """The bytes that each process can take in addition to the memory of the running plan."""
    has_sites: bool = False
    """Whether the workers' data differ."""


class Candidate(msgspec.Struct, frozen=True, kw_only=True):
    """A rung that fits into the memory, with its prediction."""

    rung: int
    name: str
    description: str
    """What the rung changes, and what it gains and costs, as sentences for the log."""
    option: str
    step: float
    """The predicted seconds of a step."""
    efficiency: float
    """The median of the measured efficiencies."""
    has_programs: bool
    """Whether the plan has a delay or local steps."""
    has_own_weights: bool
    needs_momentum: bool
    lag: int
    """The most steps that the model lacks when the script saves it."""

    @property
    def time_to_loss(self) -> float:
        return self.step / self.efficiency


class Predictions(msgspec.Struct, frozen=True, kw_only=True):
    """The predictions for a `Question`."""

    candidates: tuple[Candidate, ...]
    """The rungs after the running one, in the order of the ladder. For a given plan, all rungs."""
    running_efficiency: float
    rate: float
    """The rate of the link in bits per second, as inferred from the measured wait."""
    alone: float
    """The time to a loss of one host that trains alone."""


def answer(question: Question) -> Predictions:
    """Infer the link from the measured times, and predict the rungs on this link."""
    # The training process imports this module too, and doesn't need the compiler.
    from relaxc.planner import ladder

    specs = ladder.shipped().specs
    if isinstance(question.running, int):
        spec, first = specs[question.running], question.running + 1
        manifest = ladder.manifest_of(spec)
    else:
        spec, first = question.running.spec.removesuffix(".relax"), 0
        manifest = question.running
    target, rate = _infer_target(question, manifest)
    running = ladder.predict_rung(spec, manifest, target)
    if question.spare_memory is not None:
        target = replace(target, free_memory=running.memory + max(question.spare_memory, 0))
    choice = ladder.choose(target)
    later = [each for each in choice.predictions[first:] if not each.ruled_out]
    return Predictions(
        candidates=tuple(_candidate(replace(each, step=each.step * question.exchanges)) for each in later),
        running_efficiency=running.efficiency.median if running.efficiency else 1.0,
        rate=rate,
        alone=min(choice.alone.time_to_loss * question.exchanges, 1e9),  # JSON has no infinity
    )


def _candidate(prediction: Prediction) -> Candidate:
    from relaxc.planner import ladder

    assert prediction.efficiency is not None
    manifest = ladder.manifest_of(prediction.spec)
    staleness = max(body.staleness for body in manifest.bodies)
    return Candidate(
        rung=ladder.shipped().specs.index(prediction.spec),
        name=prediction.rung.name,
        description=prediction.description,
        option=prediction.option,
        step=prediction.step,
        efficiency=prediction.efficiency.median,
        has_programs=bool(manifest.programs),
        has_own_weights=not manifest.keeps_replicas_equal,
        needs_momentum=any(body.compensates_delay for body in manifest.bodies),
        lag=period_of(manifest, prediction.workers) + staleness - 1,
    )


def period_of(manifest: Manifest, workers: int) -> int:
    """Return the steps after which a plan has exchanged each of its parameters at least once.

    If a program has several periods, its shortest period is assumed to exchange the parameters.
    """
    from relaxc.planner.predict.programs import periods

    return max((min(periods(program, workers), default=1) for program in manifest.programs), default=1)


def span_of(manifest: Manifest, workers: int) -> int:
    """Return the steps within which a plan waits for all workers: a period, plus the staleness in whole periods."""
    period = period_of(manifest, workers)
    return period * (1 + math.ceil(max(body.staleness for body in manifest.bodies) / period))


def _infer_target(question: Question, running: Manifest) -> tuple[Target, float]:
    """Return the model and the cluster that explain the times of one exchange, and the link's bits per second."""
    from relaxc.planner import ladder
    from relaxc.planner.network import network_from_rates
    from relaxc.planner.profile.profile import BACKWARD_SHARE, estimated_profile

    computing, waiting = question.computing / question.exchanges, question.waiting / question.exchanges
    backward = BACKWARD_SHARE * question.computing / question.passes if question.overlaps else 0.0
    profile = estimated_profile(question.parameters, computing, question.device, question.trace, backward)
    offload = COPY_RATE if question.offloads else None
    # Within a single machine, the link is the bus between its processes.
    per_host = question.per_host if question.hosts > 1 else 1
    network = network_from_rates(FASTEST_LINK, question.latency, per_host, offload=offload)
    on_fastest_link = ladder.Target(profile, network, question.hosts * question.per_host, has_sites=question.has_sites)
    if question.running == 0 and ladder.predict_rung("", running, on_fastest_link).step - computing > waiting / 2:
        # The latency explains most of the wait, so the rate is unknown. If it is lower, the run can switch again.
        return on_fastest_link, FASTEST_LINK
    rate = min(ladder.link_rate(running, on_fastest_link, waiting), FASTEST_LINK)
    return replace(on_fastest_link, network=network.with_rate(rate)), rate
