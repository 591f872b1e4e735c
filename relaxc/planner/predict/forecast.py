"""Predicts an iteration of a plan: the entry of this folder.

The simulator runs one worker, with the buckets, pieces and messages that `attach` would make. All workers are assumed
to do the same at the same time, so messages from others are sent when this worker sends its own.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from functools import cache, lru_cache
from typing import NamedTuple

import msgspec

from relaxc.manifest import Manifest, decode, encode
from relaxc.planner.cost.network import Network
from relaxc.planner.predict.events import Simulator
from relaxc.planner.predict.kernel_costs import KernelCosts, Processor, processor_of
from relaxc.planner.predict.links import Links
from relaxc.planner.predict.programs import Programs, groups_of, periods
from relaxc.planner.predict.queue import Queue
from relaxc.planner.predict.training_loop import TrainingLoop
from relaxc.planner.profile.profile import Profile, trace_of
from relaxc.protocol.parameters import Parameter, largest_part
from relaxc.schedule.ddp import ddp_bytes
from relaxc.schedule.hosts import planned_workers
from relaxc.schedule.module_waits import can_defer_by_bucket, weight_readers
from relaxc.schedule.plan_schedule import Schedule, ScheduledBucket, schedule_plan
from relaxc.schedule.timeline import Activity, Timeline, clip_spans, limiting_lane, while_idle

WARM_UP = 3
"""Iterations beyond the longest delay until iterations are alike."""
MAX_PERIOD = 512
MIN_ITERATIONS = 2


class StepSeconds(NamedTuple):
    """The seconds of an average step, and the part of these seconds during which an exchange is in flight."""

    step: float
    exchange: float


class Simulation(NamedTuple):
    """The first iterations of a run."""

    spans: list[Activity]
    starts: list[float]
    """When each iteration starts, and when the last one ends."""
    exchanges: list[tuple[float, float]]
    """When each exchange starts and ends."""


class Forecast:
    """Predictions of one plan on one model, for networks with `per_machine` workers on a node.

    Of a plan with `phase` blocks, only the last block is predicted. Without a `processor`, the profile's device
    runs the kernels. Raises ModelError (RX0401) where no statement governs a parameter.
    """

    def __init__(self, manifest: Manifest, profile: Profile, workers: int, per_machine: int = 1) -> None:
        manifest = msgspec.structs.replace(manifest, trace=trace_of(profile))
        self.manifest, self._profile = manifest, profile
        count = planned_workers(manifest, workers, per_machine, profile.shards).count
        self._hosts_are_workers = count < workers
        self.schedule = _schedule(encode(manifest), parameters_of(profile), count)
        self._schedules = cache(ScheduledBucket.schedule)
        self._iterations = _simulated_iterations(manifest, count)

    def over(self, network: Network, processor: Processor | None = None) -> Timeline:
        """Predict an iteration with all its activities."""
        spans, starts, _ = self.simulate(network, sum(self._iterations), processor)
        return _timeline(spans, starts, self._iterations.warm_up, self._profile.iteration)

    def seconds(self, network: Network, processor: Processor | None = None) -> StepSeconds:
        """Predict only the seconds of an iteration, which is faster."""
        _, starts, exchanges = self.simulate(network, sum(self._iterations), processor)
        first, last, count = starts[self._iterations.warm_up], starts[-1], self._iterations.counted
        in_flight = sum(max(min(end, last) - max(start, first), 0.0) for start, end in exchanges)
        return StepSeconds((last - first) / count, in_flight / count)

    def simulate(self, network: Network, iterations: int, processor: Processor | None = None) -> Simulation:
        profile, processor = self._profile, processor or processor_of(self._profile, network)
        network = network.of_one_rank(profile.shards, self.manifest.connections)
        if self._hosts_are_workers:
            profile, network = _with_host_mean(profile, network), replace(network, per_machine=1)
        simulator, costs = Simulator(processor.cores), KernelCosts(processor, network.offload)
        links = Links(simulator, network, self.schedule.workers, processor.message)

        def make_queue() -> Queue:
            return Queue(simulator, links, costs)

        groups = groups_of(self.schedule.program_buckets, self.manifest.seed, make_queue)
        programs = Programs(simulator, costs, make_queue(), self._schedules, groups)
        loop = TrainingLoop(simulator, costs, profile, make_queue(), self.schedule, programs, self._first_reads())
        simulator.start(loop.run(lambda count: count < iterations))
        simulator.run()
        return Simulation(simulator.spans, loop.starts, links.exchanges)

    def _first_reads(self) -> dict[int, float] | None:
        """When forward first reads the weights of each program bucket, in seconds.

        None where the deferred stage completes all buckets at once.
        """
        buckets, readers = self.schedule.program_buckets, weight_readers(self.manifest)
        members = [p for bucket in buckets for p in bucket.members]
        if not all(can_defer_by_bucket(bucket.program) for bucket in buckets):
            return None
        if any(p.name not in readers for p in members):
            return None
        needed = {p.name: p.needed or 0.0 for p in self._profile.parameters}
        return {bucket.number: min(needed[p.name] for p in bucket.members) for bucket in buckets}


@lru_cache(maxsize=32)
def _schedule(manifest: bytes, parameters: tuple[Parameter, ...], workers: int) -> Schedule:
    """Schedule an encoded manifest. A running script predicts the same plans again with other times."""
    return schedule_plan(decode(manifest), parameters, workers, rank=0)


def _with_host_mean(profile: Profile, network: Network) -> Profile:
    """Return the profile with the mean of the gradients within a node, which takes no time if `inner` is unknown."""
    each = 0.0 if network.inner is None else network.inner.each
    seconds = each * ddp_bytes(parameters_of(profile), network.per_machine)
    if seconds <= profile.backward:  # it overlaps with the backward pass
        return profile
    late = seconds - profile.backward
    times = (replace(p, ready=p.ready and p.ready + late * p.ready / profile.backward) for p in profile.parameters)
    return replace(profile, backward=seconds, parameters=tuple(times))


class _Iterations(NamedTuple):
    warm_up: int
    counted: int


def _simulated_iterations(manifest: Manifest, workers: int) -> _Iterations:
    """How many iterations a prediction simulates. The counted iterations include each exchange of a period."""
    programs = [body.program for body in manifest.bodies if body.program is not None]
    all_periods = [period for program in programs for period in periods(program, workers)]
    delays = [body.gradient.delay for body in manifest.bodies if body.gradient is not None]
    delays += [max(control.delay, 0) for program in programs for control in program.control]
    period = min(max(all_periods, default=1), MAX_PERIOD)
    # the first exchange of a period does not wait for an earlier one, so a whole period belongs to the warm-up
    first_period = period if period > 1 else 0
    return _Iterations(WARM_UP + max(delays, default=0) + first_period, max(period, MIN_ITERATIONS))


def parameters_of(profile: Profile) -> tuple[Parameter, ...]:
    """The parameters of the profiled model, in registration order, as one rank has them."""
    return tuple(
        largest_part(n, p.name, tuple(p.shape), p.dtype, profile.shards) for n, p in enumerate(profile.parameters)
    )


def _timeline(spans: Iterable[Activity], starts: list[float], warm_up: int, alone: float) -> Timeline:
    """The mean time of the iterations after the warm-up, and the spans of the one that sends most."""
    counted = list(zip(starts[warm_up:-1], starts[warm_up + 1 :], strict=True))
    iteration = (starts[-1] - starts[warm_up]) / len(counted)
    by_iteration = [_without_hidden_latency(each) for each in clip_spans(spans, counted)]
    shown = max(range(len(counted)), key=lambda n: (_sending_seconds(by_iteration[n]), n))
    start = counted[shown][0]
    shown_spans = tuple(replace(s, start=s.start - start, end=s.end - start) for s in by_iteration[shown])
    bound = limiting_lane([span for spans in by_iteration for span in spans], iteration * len(counted))
    return Timeline(shown_spans, iteration, alone, bound)


def _without_hidden_latency(spans: list[Activity]) -> list[Activity]:
    """Keep latency only where the link is idle: while further messages are sent, it costs no time."""
    latency = while_idle([s for s in spans if s.lane in ("link", "latency")], "link")
    return [*(s for s in spans if s.lane != "latency"), *latency]


def _sending_seconds(spans: Iterable[Activity]) -> float:
    return sum(s.end - s.start for s in spans if s.lane == "link")
