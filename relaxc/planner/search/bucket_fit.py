"""Fits the buckets of a plan to a model, a network and a number of workers.

Gradients fill buckets in the order in which they are ready, and weights in the order in which the next forward reads
them. Programs that send during the backward pass follow the order of the gradients. A few bucket sizes are
simulated, and the plan gets the fastest one.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

import msgspec

from relaxc.kinds import Stage
from relaxc.manifest import BucketPlan, FitPlan, Manifest, ProgramPlan
from relaxc.planner.cost.network import Network
from relaxc.planner.predict import forecast
from relaxc.planner.profile.profile import Profile
from relaxc.protocol.parameters import Parameter
from relaxc.schedule.buckets import buckets_by_size
from relaxc.schedule.plan_schedule import govern
from relaxc.schedule.timeline import Timeline

BUCKET_SIZES = (25 << 20, 4 << 20, 2 << 20, 1 << 20, 256 << 10)
"""The sizes that are tried, in bytes of parameters, from the largest to the smallest."""
MIN_GAIN = 0.005
"""The share of an iteration that smaller buckets must save, since each bucket has costs that are not simulated."""
FITTING_CORES = 2
"""The cores that a worker is assumed to have when sizes are compared, so that all machines make the same plan."""


@dataclass(frozen=True)
class Fitted:
    """A manifest with the buckets that `relaxc compile` writes, and the predicted iteration of its slowest worker."""

    manifest: Manifest
    timeline: Timeline


def fitted(manifest: Manifest, profile: Profile, network: Network, workers: int, cores: int = FITTING_CORES) -> Fitted:
    """Choose the buckets of a plan, and predict its iteration. All commands fit buckets with this function.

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
    """Fits one plan to several networks. The messages for each bucket size are scheduled only once."""

    def __init__(self, manifest: Manifest, profile: Profile, workers: int) -> None:
        self._manifest, self._profile, self._workers = manifest, profile, workers
        # In a small model, several sizes give the same buckets. The largest of these sizes stands for all.
        sizes = {_buckets_of_size(manifest, profile, size): size for size in reversed(BUCKET_SIZES)}
        self._fits = {size: FitPlan(workers, "", *buckets) for buckets, size in sizes.items()}
        self._forecasts: dict[tuple[int, int, int], forecast.Forecast] = {}
        """By the bucket size, the rank and the local size."""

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

    def in_ready_order(members: Iterable[Parameter]) -> list[tuple[int, tuple[int, ...]]]:
        """A bucket of gradients is ready with its last member."""
        return sorted(divide(sorted(members, key=ready)), key=lambda bucket: ready(parameters[bucket[1][-1]]))

    def in_needed_order(members: Iterable[Parameter]) -> list[tuple[int, tuple[int, ...]]]:
        """A bucket of weights is needed with its first member."""
        return sorted(divide(sorted(members, key=needed)), key=lambda bucket: needed(parameters[bucket[1][0]]))

    programs = [(p, program) for p in parameters if (program := manifest.bodies[bodies[p.number]].program)]
    gradients = in_ready_order(p for p in parameters if manifest.bodies[bodies[p.number]].gradient)
    of_programs = [
        *in_ready_order(p for p, program in programs if _sends_in_backward(program)),
        *in_needed_order(p for p, program in programs if not _sends_in_backward(program)),
    ]
    return (
        tuple(BucketPlan(body, names(numbers)) for body, numbers in gradients),
        tuple(BucketPlan(body, names(numbers), tuple(map(reader, numbers))) for body, numbers in of_programs),
    )


def _sends_in_backward(program: ProgramPlan) -> bool:
    """Whether some paths overlap with the backward pass, and no other path overlaps with the next forward pass."""
    overlaps = any(path.overlaps for path in program.paths)
    return overlaps and all(path.overlaps or not path.stage(Stage.DEFERRED) for path in program.paths)


def _divide(
    ordered: Sequence[Parameter], bodies: Sequence[int], first_bytes: int, size: int
) -> list[tuple[int, tuple[int, ...]]]:
    """Fill buckets in the given order. Return the body of each bucket and the numbers of its parameters."""
    backwards = ordered[::-1]  # buckets_by_size begins with the last parameter
    limits = [size] * (max(bodies, default=0) + 1)
    buckets = buckets_by_size(backwards, [bodies[p.number] for p in backwards], first_bytes, limits)
    return [(bucket.body, bucket.parameters) for bucket in buckets]


def with_fit(manifest: Manifest, fit: FitPlan) -> Manifest:
    """Add the buckets to a manifest. The hash covers them, since all workers must use the same buckets."""
    hash = hashlib.sha256(manifest.hash.encode() + msgspec.json.encode(fit)).hexdigest()
    return msgspec.structs.replace(manifest, fit=fit, hash=hash)
