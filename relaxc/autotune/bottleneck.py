"""Finds what limits a step, from the samples of all ranks: the computation, a straggler, or the network."""

import math
import os
from collections import defaultdict
from collections.abc import Iterable, Sequence
from statistics import fmean, median_high, median_low
from typing import Literal, NamedTuple

import msgspec

from relaxc.autotune.times import StepSample, merge_samples
from relaxc.base.collective_advice import describe_calls
from relaxc.base.units import format_rate, format_seconds
from relaxc.predict.cost_model import NOTABLE_FACTOR

BLOCK_STEPS = 8
"""Times are averaged over blocks of this many steps, and the median block counts. The mean includes a data loader that
stalls every few steps, and the median ignores an occasional evaluation. A straggler is named only after two blocks."""
STRAGGLER_FACTOR, STRAGGLER_SHARE = 1.25, 0.1
"""A straggler's compute time exceeds the other ranks' by more than this factor, and by this share of a step."""


class RankSamples(NamedTuple):
    """The recent samples of one rank, after it has made `steps` steps with its plan."""

    rank: int
    host: str
    steps: int
    samples: list[StepSample]


class Straggler(msgspec.Struct, frozen=True):
    """A rank that computes for `seconds` in a step, while the median of the other ranks is `usual_seconds`."""

    rank: int
    host: str
    seconds: float
    usual_seconds: float


class Bottleneck(msgspec.Struct, frozen=True, kw_only=True):
    """What limits the steps of a plan. docs/reference/run-summary.md describes the fields."""

    limit: Literal["computation", "straggler", "network", "collective"]
    network_seconds: float
    straggler_seconds: float
    bits_per_second: float | None
    stragglers: list[Straggler]
    collective: str | None = None
    collective_seconds: float = 0.0
    collective_calls: dict[str, float] = {}

    @property
    def kind(self) -> tuple[str, bool]:
        """The limit, and whether a straggler is named. During training, each kind is logged once."""
        return self.limit, bool(self.stragglers)

    def __str__(self) -> str:
        causes = {"straggler": "a straggler", "collective": "the script's collectives"}
        cause = causes.get(self.limit, f"the {self.limit}")
        network, ranks = format_seconds(self.network_seconds), format_seconds(self.straggler_seconds)
        line = f"limited by {cause}: it waits {network} for the network and {ranks} for slower ranks"
        # The rate is a lower bound, since the link may be idle during an exchange, for example while a kernel runs.
        return line + (f", and sends at {format_rate(self.bits_per_second)} or more" if self.bits_per_second else "")

    def advice(self, unit: str) -> list[str]:
        """Return the lines of the log that name the stragglers and the remedies. Times are given per `unit`."""
        lines = []
        if self.stragglers:
            slowest, *further = self.stragglers
            own, usual = format_seconds(slowest.seconds), format_seconds(slowest.usual_seconds)
            line = f"rank {slowest.rank} on {slowest.host} computes for {own} per {unit}"
            line += f", and the other ranks for {usual}"
            line += f" (more stragglers: rank {', '.join(str(each.rank) for each in further)})" if further else ""
            remedy = ", or try the spec swarm if the model is not sharded" if self.limit == "straggler" else ""
            lines.append(f"{line}. Check this straggler's data loader and device{remedy}")
        if self.collective:
            cost = f", for {format_seconds(self.collective_seconds)} per {unit}"
            lines.append(f"the script waits for the link in {describe_calls(self.collective_calls, unit, cost)}")
        is_one_host = os.environ.get("LOCAL_WORLD_SIZE", "unknown") == os.environ.get("WORLD_SIZE")
        if self.limit == "network" and not is_one_host:
            lines.append("to find a host with a slow link, start `relaxc doctor --network` like your script")
        return lines


def find_bottleneck(ranks: Sequence[RankSamples], step_bytes: float, is_asynchronous: bool) -> Bottleneck | None:
    """Return the bottleneck, or None if the ranks have no common sample. A host sends `step_bytes` in a step."""
    # Asynchronous ranks have no common steps, so the waits are those of rank 0.
    by_rank = [each.samples for each in (ranks[:1] if is_asynchronous else ranks)]
    if not (merged := merge_samples([list(map(_with_calls_as_waits, each)) for each in by_rank], latency=math.inf)):
        return None
    by_number = [{sample.number: sample for sample in samples} for samples in by_rank]
    by_sample = [[samples[each.number] for samples in by_number] for each in merged]
    span = merged[0].steps
    step = _typical_per_step((sample.seconds for sample in merged), span)
    network = _typical_per_step((sum(sample.waits) for sample in merged), span)
    straggling = _typical_per_step(map(_wait_for_slowest, by_sample), span)
    sending = min(_sending_seconds(by_sample, span), step)  # The exchanges of several engines may overlap.
    notable = (NOTABLE_FACTOR - 1) * (step - network - straggling)
    in_calls = min(_typical_per_step(map(_wait_in_calls, by_sample), span), network)
    calls = _usual_calls([sample for samples in by_rank for sample in samples]) if in_calls > notable / 2 else {}
    on_link: Literal["network", "collective"] = "collective" if calls and 2 * in_calls > network else "network"
    return Bottleneck(
        limit="computation"
        if max(network, straggling) <= notable
        else on_link
        if network > straggling
        else "straggler",
        network_seconds=network,
        straggler_seconds=straggling,
        bits_per_second=8 * step_bytes / sending if sending else None,
        stragglers=_stragglers(ranks, step, span),
        collective=next(iter(calls), None),
        collective_seconds=in_calls,
        collective_calls=calls,
    )


def _with_calls_as_waits(sample: StepSample) -> StepSample:
    """Add the script's collectives to the waits. One rank may wait for the link in them, and another in the plan."""
    in_calls = sum(sample.calls.values())
    return msgspec.structs.replace(sample, waits=[sum(sample.waits) + in_calls]) if in_calls else sample


def _wait_in_calls(samples: Sequence[StepSample]) -> float:
    """Return the longest time of any rank in the script's collectives, without its wait for the slowest rank."""
    slowest = max(each.own for each in samples)
    return max(0.0, *(sum(each.calls.values()) - (slowest - each.own) for each in samples))


def _usual_calls(samples: Sequence[StepSample]) -> dict[str, float]:
    """Return how often a step makes each collective, the longest first, without those of an occasional evaluation."""
    by_name = defaultdict[str, list[float]](list)
    for sample in samples:
        for name, seconds in sample.calls.items():
            by_name[name].append(seconds)
    most, steps = max(map(len, by_name.values())), sum(sample.steps for sample in samples)
    usual = sorted((name for name in by_name if 2 * len(by_name[name]) >= most), key=lambda name: -sum(by_name[name]))
    return {name: sum(sample.call_counts.get(name, 0) for sample in samples) / steps for name in usual}


def _wait_for_slowest(samples: Sequence[StepSample]) -> float:
    """Return how long a typical rank has waited for the slowest one. `samples` cover the same steps on all ranks."""
    blocked, own = [each.blocked for each in samples], [each.own for each in samples]
    # Either difference alone may be too large. With a long latency, equally fast ranks take turns waiting.
    # With a delayed exchange, a rank can be slower without making the others wait.
    return min(median_high(blocked) - min(blocked), max(own) - median_low(own))


def _sending_seconds(by_sample: Sequence[Sequence[StepSample]], span: int) -> float:
    """Return how long the exchanges of a step take on the rank that starts them last, and so waits for no other rank.

    Like the bytes, the time is a mean: a median may miss the exchange of a large parameter. A delayed exchange may
    end in another sample on each rank, so with a longer `span` all samples are taken from the same rank.
    """
    rows = [[each.sending for each in samples if each.sending is not None] or [0.0] for samples in by_sample]
    return fmean(map(min, rows)) if span == 1 else min(map(fmean, zip(*rows, strict=True))) / span


def _stragglers(ranks: Sequence[RankSamples], step: float, span: int) -> list[Straggler]:
    """Return the stragglers, the slowest first."""
    if any(len(each.samples) < 2 * math.ceil(BLOCK_STEPS / span) for each in ranks):
        return []
    own = [_typical_per_step((sample.own for sample in each.samples), span) for each in ranks]
    usual = median_low(sorted(own)[:-1])
    threshold = max(STRAGGLER_FACTOR * usual, usual + STRAGGLER_SHARE * step)
    times = zip(ranks, own, strict=True)
    found = [Straggler(each.rank, each.host, time, usual) for each, time in times if time > threshold]
    return sorted(found, key=lambda each: -each.seconds)


def _typical_per_step(totals: Iterable[float], span: int) -> float:
    """Return the typical seconds of a step (see BLOCK_STEPS). Each of `totals` covers `span` steps."""
    values, size = list(totals), math.ceil(BLOCK_STEPS / span)
    if len(values) < 2 * size:
        size = 1
    return median_low(fmean(values[end - size : end]) for end in range(len(values), size - 1, -size)) / span
