"""Predicts a plan's step time: simulates forward, backward and optimizer step, with the plan's communication.

The simulator runs one worker, with the buckets, pieces and messages that `attach` would make. All workers are assumed
to run in lockstep, without stragglers, so the other workers send their messages when this worker sends its own.
"""

import math
from collections.abc import Iterable, Sequence
from dataclasses import replace
from functools import cache, lru_cache
from itertools import chain
from typing import NamedTuple

import msgspec

from relaxc.model.profile import Profile, parameters_of, trace_of
from relaxc.plan.enums import Stage
from relaxc.plan.manifest import Manifest, decode, encode
from relaxc.plan.parameters import Parameter
from relaxc.plan.schedule.hosts_as_workers import planned_workers
from relaxc.plan.schedule.mean_bytes import broadcast_bytes, ddp_bytes
from relaxc.plan.schedule.plan_schedule import Schedule, ScheduledBucket, schedule_plan
from relaxc.plan.schedule.transport import nccl_drawback, nccl_unsupported_reason
from relaxc.predict.host_rates import GLOO_RATE, NCCL_CALL_SECONDS, NCCL_SEND_RATE, NVLINK_RATE
from relaxc.predict.network import LinearCost, Network
from relaxc.predict.simulator.hardware import (
    Compute,
    KernelCosts,
    Links,
    Processor,
    Queue,
    Simulator,
    Thread,
    Work,
    processor_of,
    queued_pieces,
)
from relaxc.predict.simulator.periods import has_changing_period, periods, scalars_after_warm_up
from relaxc.predict.simulator.programs import Programs, groups_of
from relaxc.predict.simulator.timeline import Activity, Timeline, clip_spans, limiting_lane, while_idle

WARM_UP = 3
"""The iterations that are simulated but not counted, in addition to the longest delay."""
MAX_PERIOD = 512
MIN_ITERATIONS = 2


def _ready(profile: Profile, members: Sequence[int]) -> float:
    """When the last gradient of a bucket is ready. A parameter without a gradient counts at the end of backward."""
    times = (profile.parameters[p].ready for p in members)
    return max(profile.backward if time is None else min(time, profile.backward) for time in times)


class TrainingLoop:
    """Simulates the training thread. `starts` records when each iteration starts, and when the last one ends.

    `broadcast` is the time in which DDP broadcasts the buffers.
    """

    def __init__(
        self,
        simulator: Simulator,
        costs: KernelCosts,
        profile: Profile,
        queue: Queue,
        schedule: Schedule,
        programs: Programs,
        broadcast: float,
    ) -> None:
        self._broadcast = broadcast
        self._simulator = simulator
        self._costs = costs
        self._profile = profile
        self._queue = queue
        self._schedule = schedule
        self._programs = programs
        self.starts: list[float] = []

    def run(self, iterations: int) -> Thread:
        yield from self._programs.choose_paths()
        yield from self._programs.stage(Stage.START)
        for _ in range(iterations):
            self.starts.append(self._simulator.now)
            yield from self._iteration()
        self.starts.append(self._simulator.now)

    def _iteration(self) -> Thread:
        yield Compute(self._broadcast, "link", "buffers")
        yield Compute(self._profile.forward, "compute", "forward")
        yield from self._backward()
        yield from self._programs.stage(Stage.BACKWARD)
        yield from self._programs.stage(Stage.PRE_STEP)
        yield Compute(self._profile.step * self._stepped_fraction(), "compute", "step")
        yield from self._programs.stage(Stage.POST_STEP)
        yield from self._programs.stage(Stage.END_OF_STEP)
        self._programs.commit()
        yield from self._programs.choose_paths()
        yield from self._programs.stage(Stage.START)

    def _stepped_fraction(self) -> float:
        """The fraction of the elements that the user's optimizer updates in this iteration."""
        total = sum({p.index: p.elements for b in self._schedule.buckets for p in b.members}.values()) or 1
        skipped = sum(b.elements for g in self._programs.groups if not g.path.steps for b in g.buckets)
        return 1 - skipped / total

    def _backward(self) -> Thread:
        """Send each bucket when its gradients are ready, and wait for the means."""
        buckets = self._schedule.gradient_buckets
        if not buckets:
            yield from self._send_when_ready([])
            return
        by_bucket = (queued_pieces(b.index, b.program.transfers[0].exchange, b.first_round[0]) for b in buckets)
        work = Work(list(chain.from_iterable(by_bucket)))
        self._queue.push(work)
        yield from self._send_when_ready([(b, self._send(b, work)) for b in buckets])
        yield from work.completed.values()
        for bucket in buckets:
            yield from self._programs.copies(bucket, 1)

    def _send_when_ready(self, of_gradients: Sequence[tuple[ScheduledBucket, Thread]]) -> Thread:
        """Run the backward pass, and the work for each bucket at its time. Buckets of programs keep their order.

        With offload, the buckets are copied to the CPU one after the other while the backward pass goes on.
        """
        backward, copy_seconds = self._profile.backward, self._costs.offload_copies
        sends = [(_ready(self._profile, b.parameters), copy_seconds(b), send) for b, send in of_gradients]
        ready = done = 0.0
        for bucket, operands, send in self._programs.early_buckets():
            ready = max(ready, _ready(self._profile, bucket.parameters))
            sends.append((ready, copy_seconds(bucket, operands), send))
        for ready, copy, send in sorted(sends, key=lambda item: item[0]):
            arrived = max(ready, done) + copy
            yield Compute(min(arrived, backward) - min(done, backward), "compute", "backward")
            if arrived > backward:
                yield Compute(arrived - max(done, backward), "compute", "offload")
            done = arrived
            yield from send
        yield Compute(max(backward - done, 0.0), "compute", "backward")

    def _send(self, bucket: ScheduledBucket, work: Work) -> Thread:
        if bucket.program.transfers[0].has_buffer:
            yield self._collect(bucket)
        if bucket.index in work.ready:
            self._simulator.set(work.ready[bucket.index])

    def _collect(self, bucket: ScheduledBucket) -> Compute:
        """A copy between the gradients of a bucket and its exchange buffer."""
        seconds = self._costs.elementwise(sum(p.bytes for p in bucket.members), 2, 1)
        return Compute(seconds, "compute", "collect", bucket.index)


class Simulation(NamedTuple):
    """The first iterations of a run."""

    spans: list[Activity]
    starts: list[float]
    """When each iteration starts, and when the last one ends."""


class Forecast:
    """Predicts one plan on one model, for networks with `per_host` workers on each host.

    If the plan has `phase` blocks, only the last block is predicted. A method without a `processor` runs the kernels
    on the profile's device. Raises ModelError (RX0401) if no statement matches a parameter.
    """

    def __init__(self, manifest: Manifest, profile: Profile, workers: int, per_host: int = 1) -> None:
        manifest = msgspec.structs.replace(manifest, trace=trace_of(profile))
        self.manifest = manifest
        self._profile = profile
        hosts = planned_workers(manifest, workers, per_host, profile.shards)
        count = hosts.count
        self._hosts = workers // per_host
        senders = per_host if self._hosts > 1 else 1
        self.buffer_bytes = broadcast_bytes(profile.buffer_bytes, workers, senders, profile.device == "cuda")
        """The bytes that leave a host if DDP broadcasts the buffers, which it does while the replicas stay equal."""
        self._hosts_are_workers = count < workers
        self._slices = hosts.smallest if manifest.only_compresses_gradients else 1
        """The processes of a host that encode and send at the same time. They are simulated as one faster process."""
        self.schedule = _schedule(encode(manifest), parameters_of(profile), count)
        self._schedules = cache(ScheduledBucket.schedule)
        programs = {bucket.body: bucket.program for bucket in self.schedule.program_buckets}
        self._scalars = {body: scalars_after_warm_up(program, count) for body, program in programs.items()}
        all_periods = [period for body in programs for period in periods(programs[body], self._scalars[body])]
        self._iterations = _simulated_iterations(manifest, all_periods)

    def over(self, network: Network, processor: Processor | None = None) -> Timeline:
        """Predict an iteration with all its activities."""
        spans, starts = self.simulate(network, sum(self._iterations), processor)
        return _timeline(spans, starts, self._iterations.warm_up, self._profile.iteration)

    def seconds(self, network: Network, processor: Processor | None = None) -> float:
        """Predict only the seconds of an iteration, which is faster."""
        starts = self.simulate(network, sum(self._iterations), processor).starts
        return (starts[-1] - starts[self._iterations.warm_up]) / self._iterations.counted

    def simulate(self, network: Network, iterations: int, processor: Processor | None = None) -> Simulation:
        profile = self._profile
        processor = processor or processor_of(self._profile, network)
        link = network.cost(within_host=self._hosts == 1)
        broadcast = link.at(self.buffer_bytes) if self.buffer_bytes and self.manifest.keeps_replicas_equal else 0.0
        network = self._of_one_process(network)
        kernel = LinearCost(processor.kernel.fixed, processor.kernel.seconds_per_byte / self._slices)
        processor = replace(processor, kernel=kernel)
        if self._hosts_are_workers:
            profile = with_host_mean(profile, network)
            network = replace(self._with_forwarding(network), per_host=1)
        simulator = Simulator(processor.cores)
        costs = KernelCosts(processor, network.offload, network.broadcast)
        links = Links(simulator, network, self.schedule.workers, processor.message)

        def make_queue() -> Queue:
            return Queue(simulator, links, costs)

        groups = groups_of(self.schedule.program_buckets, self._scalars, self.manifest.seed, make_queue)
        programs = Programs(simulator, costs, make_queue(), self._schedules, groups)
        loop = TrainingLoop(simulator, costs, profile, make_queue(), self.schedule, programs, broadcast)
        simulator.start(loop.run(iterations))
        simulator.run()
        return Simulation(simulator.spans, loop.starts)

    def _of_one_process(self, network: Network) -> Network:
        """Return the network as the simulated process sees it. On a CPU, `Processor.message` limits Gloo's rate."""
        profile = self._profile
        network = replace(with_assumed_nvlink(network, profile, self._hosts), has_nccl=self.uses_nccl(network))
        network = network.of_one_rank(profile.shards, self.manifest.connections * self._slices)
        if profile.device != "cuda" or network.has_nccl:
            return network
        seconds_per_byte = max(network.link.seconds_per_byte, 1 / GLOO_RATE / self._slices)
        return replace(network, link=LinearCost(network.link.fixed, seconds_per_byte))

    def _with_forwarding(self, network: Network) -> Network:
        """Add the cost at which a host's leader passes the results on. A plan with host slices has no leader."""
        if self.manifest.only_compresses_gradients:
            return network
        if network.inner is None or network.offload is not None:
            seconds_per_byte = 1 / GLOO_RATE
        elif network.has_nccl:
            seconds_per_byte = max(network.inner.seconds_per_byte, 1 / NCCL_SEND_RATE)
        elif self._profile.device == "cuda":
            return replace(network, broadcast=LinearCost(NCCL_CALL_SECONDS, network.inner.seconds_per_byte))
        else:
            seconds_per_byte = network.inner.seconds_per_byte
        return replace(network, forwarding=LinearCost(0.0, (network.per_host - 1) * seconds_per_byte))

    def uses_nccl(self, network: Network) -> bool:
        """Whether NCCL would run the all-reduces. The plan without any relaxation stands for torch's own DDP."""
        manifest = self.manifest
        if self._profile.device != "cuda":
            return False
        if manifest.only_compresses_gradients and not manifest.compresses:
            return True
        unsupported = nccl_unsupported_reason(manifest, self._profile.shards > 1)
        return network.offload is None and not (unsupported or nccl_drawback(manifest, self._hosts, network.link.fixed))


@lru_cache(maxsize=32)
def _schedule(manifest: bytes, parameters: tuple[Parameter, ...], workers: int) -> Schedule:
    """Schedule an encoded manifest. A command may predict the same plan for several networks."""
    return schedule_plan(decode(manifest), parameters, workers, rank=0)


def with_assumed_nvlink(network: Network, profile: Profile, hosts: int) -> Network:
    """Return the network with NVLink as the default of `inner`, if there are several hosts with several GPUs each."""
    if network.inner is None and profile.device == "cuda" and min(hosts, network.per_host) > 1:
        return replace(network, inner=LinearCost(0.0, 1 / NVLINK_RATE))
    return network


def with_host_mean(profile: Profile, network: Network) -> Profile:
    """Return the profile with the mean of the gradients within a host, which takes no time if `inner` is unknown.

    The gradients are averaged in the order in which they become ready, so the last mean follows the backward pass.
    """
    if network.inner is None or network.is_host_mean_measured:
        return profile
    parameters, times = parameters_of(profile), list(profile.parameters)
    end = 0.0
    for ready, index in sorted((_ready(profile, [index]), index) for index in range(len(times))):
        end = max(end, ready) + network.inner.seconds_per_byte * ddp_bytes([parameters[index]], network.per_host)
        times[index] = replace(times[index], ready=end)
    return replace(profile, backward=max(profile.backward, end), parameters=tuple(times))


class _Iterations(NamedTuple):
    warm_up: int
    counted: int


def _simulated_iterations(manifest: Manifest, all_periods: Sequence[int]) -> _Iterations:
    """How many iterations a prediction simulates. The counted iterations include each exchange of a period."""
    delays = [control.delay or 0 for program in manifest.programs for control in program.control]
    period = math.lcm(*all_periods)
    if period > MAX_PERIOD:
        period = min(max(all_periods), MAX_PERIOD)
    if any(map(has_changing_period, manifest.programs)):
        # The period may still grow, so simulate as many whole periods as MAX_PERIOD allows.
        period *= MAX_PERIOD // period
    # the first exchange of a period does not wait for an earlier one, so a whole period belongs to the warm-up
    first_period = period if period > 1 else 0
    return _Iterations(WARM_UP + max(delays, default=0) + first_period, max(period, MIN_ITERATIONS))


def _timeline(spans: Iterable[Activity], starts: list[float], warm_up: int, alone: float) -> Timeline:
    """Make a timeline with the mean time after the warm-up, and with the spans of the iteration that sends most."""
    counted = list(zip(starts[warm_up:-1], starts[warm_up + 1 :], strict=True))
    iteration = (starts[-1] - starts[warm_up]) / len(counted)
    by_iteration = [_without_hidden_latency(each) for each in clip_spans(spans, counted)]
    sending = [sum(s.end - s.start for s in each if s.lane == "link") for each in by_iteration]
    shown = max(range(len(counted)), key=lambda n: (sending[n], n))
    start = counted[shown][0]
    shown_spans = tuple(replace(s, start=s.start - start, end=s.end - start) for s in by_iteration[shown])
    bound = limiting_lane([span for spans in by_iteration for span in spans], iteration * len(counted))
    return Timeline(shown_spans, iteration, alone, bound)


def _without_hidden_latency(spans: list[Activity]) -> list[Activity]:
    """Keep latency only where the link is idle: while further messages are sent, it costs no time."""
    latency = while_idle([s for s in spans if s.lane in ("link", "latency")], "link")
    return [*(s for s in spans if s.lane != "latency"), *latency]
