"""Optimizes the buckets of a plan for a model, a network and a number of workers.

Gradients are sent in the order in which they are ready. Weights are sent in the order in which the next forward needs
them; for them the same dynamic program (partition.py) runs backwards in time: from when a weight is needed, through
decoding, link and encoding, to the latest start.

Parameters of several bodies or dtypes share no bucket, but the same encoder, link and decoder. Their sequences are
optimized in turn, the one with most bytes first, with the buckets of the others as fixed work. This is repeated until
nothing finishes earlier.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import msgspec

from relaxc.manifest import BucketPlan, FitPlan, Manifest, ParameterPlan, ProgramPlan, TransferPlan
from relaxc.planner.cost.exchange import Cost, Price, arithmetic_members, price_of, total
from relaxc.planner.cost.network import Network
from relaxc.planner.predict import forecast
from relaxc.planner.profile.profile import ParameterTimes, Profile
from relaxc.planner.search.partition import (
    TOLERANCE,
    Bucket,
    FixedWork,
    Option,
    Partition,
    Seconds,
    finish_of,
    partition,
)
from relaxc.protocol.parameters import Parameter, largest_part
from relaxc.schedule.buckets import buckets_by_size
from relaxc.schedule.gradients import govern
from relaxc.schedule.nodes import exchange_with_local_size
from relaxc.schedule.timeline import Timeline

BUCKET_SIZES = (25 << 20, 4 << 20, 2 << 20, 1 << 20, 256 << 10)
"""The sizes that are tried, in bytes of parameters, from the largest to the smallest."""
MIN_GAIN = 0.005
"""The share of an iteration that smaller buckets must save, since each bucket has costs that are not simulated."""
FITTING_CORES = 2
"""The cores of the worker on which sizes are compared. It is a constant, so that all machines make the same plan."""


@dataclass(frozen=True)
class Fitted:
    """A manifest with the buckets that `relaxc compile` writes, and the predicted iteration of its slowest worker."""

    manifest: Manifest
    timeline: Timeline


def fitted(manifest: Manifest, profile: Profile, network: Network, workers: int, cores: int = FITTING_CORES) -> Fitted:
    """Choose the buckets of a plan, and predict its iteration. All commands get their plans and times from here.

    Args:
        manifest: A compiled spec whose buckets are not fitted yet.
        profile: The traced model.
        network: The links between the workers.
        workers: The number of workers.
        cores: The cores of each worker. They affect the timeline, but never the manifest.

    Returns:
        The manifest with its buckets, and the timeline, in seconds.

    Raises:
        ModelError: RX0401, if no statement governs a parameter.

    Example:
        >>> fitted(manifest, profile, parse_network("1Gbps, 200us"), 4).timeline.iteration
    """
    return BucketSearch(manifest, profile, workers).over(network, cores)


class BucketSearch:
    """Fits one plan to several networks. Each size of buckets is scheduled only once."""

    def __init__(self, manifest: Manifest, profile: Profile, workers: int) -> None:
        self._manifest, self._profile, self._workers = manifest, profile, workers
        # In a small model, several sizes give the same buckets. The largest of these sizes stands for all.
        sizes = {_buckets_of_size(manifest, profile, size): size for size in reversed(BUCKET_SIZES)}
        self._fits = {size: FitPlan(workers, "", *buckets, 0.0) for buckets, size in sizes.items()}
        self._forecasts: dict[tuple[int, int, int], forecast.Forecast] = {}
        """By the size of buckets, the rank and the local size."""

    def over(self, network: Network, cores: int = FITTING_CORES) -> Fitted:
        """Return the same result as `fitted` does for this network."""
        timelines = {size: self._predict(size, network, FITTING_CORES) for size in self._fits}
        fastest = min(timeline.iteration for timeline in timelines.values())
        size = max(size for size, timeline in timelines.items() if timeline.iteration <= fastest * (1 + MIN_GAIN))
        manifest = with_fit(self._manifest, msgspec.structs.replace(self._fits[size], network=network.source))
        return Fitted(manifest, timelines[size] if cores == FITTING_CORES else self._predict(size, network, cores))

    def _predict(self, size: int, network: Network, cores: int) -> Timeline:
        ranks = range(self._workers if network.pairs else 1)
        timelines = (self._forecast(size, rank, network.per_machine).over(network, cores) for rank in ranks)
        return max(timelines, key=lambda timeline: timeline.iteration)

    def _forecast(self, size: int, rank: int, per_machine: int) -> forecast.Forecast:
        key = size, rank, per_machine
        if key not in self._forecasts:
            manifest = with_fit(self._manifest, self._fits[size])
            self._forecasts[key] = forecast.Forecast(manifest, self._profile, self._workers, rank, per_machine)
        return self._forecasts[key]


def _buckets_of_size(
    manifest: Manifest, profile: Profile, size: int
) -> tuple[tuple[BucketPlan, ...], tuple[BucketPlan, ...]]:
    """Return the buckets of gradients and the buckets of programs, each in the order in which they are sent."""
    parameters, times = forecast.parameters_of(profile), profile.parameters
    bodies = govern(manifest, parameters)

    def ready(parameter: Parameter) -> tuple[float, int]:
        time = times[parameter.number].ready
        return profile.backward if time is None or profile.late_gradients else time, -parameter.number

    def needed(parameter: Parameter) -> tuple[float, int]:
        time = times[parameter.number].needed
        return profile.forward if time is None else time, parameter.number

    def reader(number: int) -> str:
        return "" if profile.late_gradients or times[number].needed is None else times[number].module

    def divide(members: Sequence[Parameter]) -> list[tuple[int, tuple[int, ...]]]:
        return _divide(members, bodies, min(size, manifest.first_bucket_bytes), size)

    def names(numbers: Sequence[int]) -> tuple[str, ...]:
        return tuple(parameters[number].name for number in numbers)

    gradients = divide(sorted((p for p in parameters if manifest.bodies[bodies[p.number]].gradient), key=ready))
    weights = divide(sorted((p for p in parameters if manifest.bodies[bodies[p.number]].program), key=needed))
    # A bucket of gradients is ready with its last member, and a bucket of weights is needed with its first member.
    gradients.sort(key=lambda bucket: ready(parameters[bucket[1][-1]]))
    weights.sort(key=lambda bucket: needed(parameters[bucket[1][0]]))
    return (
        tuple(BucketPlan(body, names(numbers)) for body, numbers in gradients),
        tuple(BucketPlan(body, names(numbers), tuple(map(reader, numbers))) for body, numbers in weights),
    )


def _divide(
    ordered: Sequence[Parameter], bodies: Sequence[int], first_bytes: int, size: int
) -> list[tuple[int, tuple[int, ...]]]:
    """Fill buckets in the given order. Return the body of each bucket and the numbers of its parameters."""
    backwards = ordered[::-1]  # buckets_by_size begins with the last parameter
    limits = [size] * (max(bodies, default=0) + 1)
    buckets = buckets_by_size(backwards, [bodies[p.number] for p in backwards], first_bytes, limits)
    return [(bucket.body, bucket.parameters) for bucket in buckets]


MAX_REPETITIONS = 3


@dataclass(frozen=True, slots=True)
class BucketSequence:
    """Parameters of one body and dtype, which may share buckets, in the order in which they are ready."""

    body: int
    members: tuple[Parameter, ...]
    ready: tuple[float, ...]
    """When each parameter is ready, in seconds."""
    options: tuple[Option, ...]
    """The costs of each codec and route that a bucket may use."""


@dataclass(frozen=True, slots=True)
class FittedSequence:
    """A sequence with its buckets."""

    sequence: BucketSequence
    partition: Partition

    def work(self) -> list[FixedWork]:
        ready = self.sequence.ready
        return [FixedWork(ready[bucket.end - 1], self._cost(bucket)) for bucket in self.partition.buckets]

    def _cost(self, bucket: Bucket) -> Seconds:
        option = self.sequence.options[bucket.option]
        encode, link, decode = map(sum, zip(option.fixed, *option.added[bucket.first : bucket.end], strict=True))
        return encode, link, decode

    def buckets(self) -> list[tuple[float, tuple[Parameter, ...], int]]:
        """For each bucket, when it is ready, its parameters and its option."""
        ready, members = self.sequence.ready, self.sequence.members
        return [(ready[b.end - 1], members[b.first : b.end], b.option) for b in self.partition.buckets]


def fit(manifest: Manifest, profile: Profile, network: Network, workers: int) -> FitPlan:
    """Optimize the buckets of gradients and of programs.

    Raise ModelError (RX0401) where no statement governs a parameter.
    """
    parameters, network = parameters_of(manifest, profile), network.divided(profile.shards)
    bodies = govern(manifest, parameters)
    gradients = fit_sequences(gradient_sequences(manifest, parameters, bodies, profile, network, workers), manifest)
    programs = fit_sequences(_program_sequences(manifest, parameters, bodies, profile, network, workers), manifest)
    reader = {} if profile.late_gradients else {p.name: p.module for p in profile.parameters if p.needed is not None}
    return FitPlan(
        workers, network.source, tuple(_in_order(gradients)),
        tuple(_in_forward_order(bucket, reader) for bucket in reversed(_in_order(programs))),
        max(finish_of_all(gradients), 0.0),
    )  # fmt: skip


def _in_forward_order(bucket: BucketPlan, reader: Mapping[str, str]) -> BucketPlan:
    """Order the parameters of a program's bucket as forward reads them, and name the modules that read them."""
    names = bucket.parameters[::-1]
    return BucketPlan(bucket.body, names, tuple(reader.get(name, "") for name in names))


def with_fit(manifest: Manifest, fit: FitPlan) -> Manifest:
    """Add the buckets to a manifest. The hash covers them, since all workers must use the same buckets."""
    hash = hashlib.sha256(manifest.hash.encode() + msgspec.json.encode(fit)).hexdigest()
    return msgspec.structs.replace(manifest, fit=fit, hash=hash)


def parameters_of(manifest: Manifest, profile: Profile) -> tuple[Parameter, ...]:
    """The parameters that the plan was compiled for, or else those of the profile."""
    parameters: Sequence[ParameterPlan | ParameterTimes] = manifest.parameters or profile.parameters
    return tuple(largest_part(n, p.name, tuple(p.shape), p.dtype, profile.shards) for n, p in enumerate(parameters))


def _in_order(fitted: Sequence[FittedSequence]) -> list[BucketPlan]:
    """The buckets of all sequences in the order in which they are ready."""
    buckets = [
        (ready, number, sequence.sequence.body, members)
        for number, sequence in enumerate(fitted) for ready, members, _ in sequence.buckets()
    ]  # fmt: skip
    buckets.sort(key=lambda bucket: bucket[:2])
    return [BucketPlan(body, tuple(p.name for p in members)) for _, _, body, members in buckets]


# --- partitions of several sequences


def fit_sequences(sequences: Sequence[BucketSequence], manifest: Manifest) -> list[FittedSequence]:
    """Divide each sequence into buckets, starting from one bucket for each."""
    best = _refit_each([FittedSequence(sequence, _one_bucket(sequence)) for sequence in sequences], manifest)
    for _ in range(MAX_REPETITIONS if len(sequences) > 1 else 0):
        refitted = _refit_each(best, manifest)
        if finish_of_all(refitted) >= finish_of_all(best) * (1 - TOLERANCE):
            return best
        best = refitted
    return best


def _refit_each(fitted: Sequence[FittedSequence], manifest: Manifest) -> list[FittedSequence]:
    """Optimize each sequence once, the largest first, with the current buckets of the others as fixed work."""
    result = list(fitted)
    for number in sorted(range(len(result)), key=lambda n: -sum(p.bytes for p in result[n].sequence.members)):
        sequence = result[number].sequence
        others = [work for n, other in enumerate(result) if n != number for work in other.work()]
        sizes = [p.bytes for p in sequence.members]
        buckets = partition(sequence.ready, sequence.options, sizes, manifest.bucket_bytes, others)
        result[number] = FittedSequence(sequence, buckets)
    return result


def finish_of_all(fitted: Sequence[FittedSequence]) -> float:
    return finish_of([work for sequence in fitted for work in sequence.work()])


def _one_bucket(sequence: BucketSequence) -> Partition:
    return Partition((Bucket(0, len(sequence.members), 0),), 0.0, 0.0, 0)


# --- sequences and their costs


def gradient_sequences(
    manifest: Manifest, parameters: Sequence[Parameter], bodies: Sequence[int], profile: Profile, network: Network,
    workers: int,
) -> list[BucketSequence]:  # fmt: skip
    """The sequences of gradients that are exchanged while backward runs."""
    network = network.with_connections(manifest.connections)
    ready = {} if profile.late_gradients else {p.name: p.ready for p in profile.parameters if p.ready is not None}
    sequences = []
    for (body, _), members in _by_body_and_dtype(parameters, bodies).items():
        gradient = manifest.bodies[body].gradient
        if gradient is None:
            continue
        ordered = sorted(members, key=lambda p: (ready.get(p.name, profile.backward), -p.number))
        price = price_of(exchange_with_local_size(gradient.exchange, network.per_machine), workers, network)
        times = tuple(ready.get(p.name, profile.backward) for p in ordered)
        sequences.append(BucketSequence(body, tuple(ordered), times, (option_of(price, ordered),)))
    return sequences


def _program_sequences(
    manifest: Manifest, parameters: Sequence[Parameter], bodies: Sequence[int], profile: Profile, network: Network,
    workers: int,
) -> list[BucketSequence]:  # fmt: skip
    """The sequences of what programs exchange, backwards in time from the start of the next iteration."""
    network = network.with_connections(manifest.connections)
    needed = {p.name: p.needed for p in profile.parameters if p.needed is not None}
    sequences = []
    for (body, _), members in _by_body_and_dtype(parameters, bodies).items():
        program = manifest.bodies[body].program
        if program is None:
            continue
        ordered = sorted(members, key=lambda p: (-needed.get(p.name, profile.forward), -p.number))
        deferred = has_deferred_stage(program)
        times = tuple(-needed.get(p.name, profile.forward) if deferred else 0.0 for p in ordered)
        option = _program_option(program, ordered, network, workers)
        sequences.append(BucketSequence(body, tuple(ordered), times, (option,)))
    return sequences


def has_deferred_stage(program: ProgramPlan) -> bool:
    """Whether exchanges complete in the next forward."""
    return any(path.stages.get("deferred") for path in program.paths)


def _by_body_and_dtype(
    parameters: Sequence[Parameter], bodies: Sequence[int]
) -> Mapping[tuple[int, str], list[Parameter]]:
    groups: dict[tuple[int, str], list[Parameter]] = {}
    for parameter in parameters:
        groups.setdefault((bodies[parameter.number], parameter.dtype), []).append(parameter)
    return groups


def option_of(price: Price, members: Sequence[Parameter]) -> Option:
    return Option(_seconds(price.fixed), [_seconds(price.added(p)) for p in members])


def _program_option(program: ProgramPlan, members: Sequence[Parameter], network: Network, workers: int) -> Option:
    """The costs of an iteration in which all synchronous exchanges run. Decoding comes first, backwards in time."""
    transfers = [t for t in program.transfers if not t.asynchronous]
    prices = [price_of(exchange_with_local_size(t.exchange, network.per_machine), workers, network) for t in transfers]
    fixed = total(price.fixed for price in prices)
    added = [total(_added(price, t, p) for price, t in zip(prices, transfers, strict=True)) for p in members]
    return Option(_seconds(fixed)[::-1], [_seconds(cost)[::-1] for cost in added])


def _added(price: Price, transfer: TransferPlan, parameter: Parameter) -> Cost:
    return price.added(arithmetic_members(transfer, [parameter])[0])


def _seconds(cost: Cost) -> Seconds:
    return cost.encode, cost.link, cost.decode
