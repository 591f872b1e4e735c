"""Simulates the training loop: forward, backward and step, with the work of the plan in between."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping, Sequence

from relaxc.kinds import Stage
from relaxc.planner.predict.events import Compute, Simulator, Thread
from relaxc.planner.predict.kernel_costs import KernelCosts
from relaxc.planner.predict.programs import Programs, SimulatedGroup
from relaxc.planner.predict.queue import Queue, QueuedPiece, Work, queued_pieces
from relaxc.planner.profile.profile import Profile
from relaxc.schedule.plan_schedule import Schedule, ScheduledBucket


def _ready(profile: Profile, members: Sequence[int]) -> float:
    """When the last gradient of a bucket is ready. A parameter without a gradient counts at the end of backward."""
    if profile.late_gradients:
        return profile.backward
    times = (profile.parameters[p].ready for p in members)
    return max(profile.backward if time is None else min(time, profile.backward) for time in times)


class TrainingLoop:
    """`starts` records when each iteration starts, and when the last one ends."""

    def __init__(
        self, simulator: Simulator, costs: KernelCosts, profile: Profile, queue: Queue, schedule: Schedule,
        programs: Programs, needed: Mapping[int, float] | None = None,
    ) -> None:  # fmt: skip
        """`needed` tells when forward first reads the weights of each program bucket, in seconds, if the deferred stage
        completes bucket by bucket."""
        self._simulator, self._costs, self._profile, self._queue = simulator, costs, profile, queue
        self._schedule, self._programs, self._needed = schedule, programs, needed
        self._in_flight: deque[Work] = deque()
        """The gradient exchanges of the last iterations."""
        self._deferred: list[tuple[float, SimulatedGroup, ScheduledBucket]] = []
        """The buckets that the next forward completes, and when it reads them."""
        self.starts: list[float] = []

    def run(self, has_next: Callable[[int], bool]) -> Thread:
        """Run iterations as long as `has_next`, called with the number of iterations so far, returns True."""
        yield from self._programs.choose_paths()
        yield from self._programs.stage(Stage.START)
        while has_next(len(self.starts)):
            self.starts.append(self._simulator.now)
            yield from self._iteration()
        self.starts.append(self._simulator.now)

    def _iteration(self) -> Thread:
        yield from self._forward()
        yield from self._backward()
        yield from self._programs.stage(Stage.BACKWARD)
        yield from self._programs.stage(Stage.PRE_STEP)
        yield Compute(self._profile.step * self._stepped_share(), "compute", "step")
        yield from self._programs.stage(Stage.POST_STEP)
        if self._needed is None or not self._programs.has_stage(Stage.DEFERRED):
            yield from self._programs.stage(Stage.DEFERRED)
            yield from self._start_next()
        else:
            self._deferred = [(self._needed[b.number], g, b) for g in self._programs.groups for b in g.buckets]

    def _start_next(self) -> Thread:
        self._programs.commit()
        yield from self._programs.choose_paths()
        yield from self._programs.stage(Stage.START)

    def _forward(self) -> Thread:
        """Complete each deferred bucket when its weights are read."""
        done = 0.0
        for needed, group, bucket in sorted(self._deferred, key=lambda item: item[0]):
            yield Compute(needed - done, "compute", "forward")
            done = needed
            yield from self._programs.bucket_stage(group, bucket, Stage.DEFERRED)
        yield Compute(self._profile.forward - done, "compute", "forward")
        if self._deferred:
            self._deferred = []
            yield from self._start_next()

    def _stepped_share(self) -> float:
        """The share of the elements that the user's optimizer updates in this iteration."""
        total = sum({p.number: p.elements for b in self._schedule.buckets for p in b.members}.values()) or 1
        skipped = sum(b.elements for g in self._programs.groups if not g.path.steps for b in g.buckets)
        return 1 - skipped / total

    def _backward(self) -> Thread:
        """Send each bucket when its gradients are ready, and the flags of used parameters at the end."""
        buckets, flags = self._schedule.gradient_buckets, self._schedule.used_parameters
        if flags is None:
            yield from self._send_when_ready([])
            return
        pieces = [
            p for b in buckets for p in queued_pieces(b.number, b.program.transfers[0].exchange, b.first_round[0])
        ]
        work = Work([*pieces, QueuedPiece(flags.bucket, flags, None)])
        self._queue.push(work)
        yield from self._send_when_ready([(b, self._send(b, work)) for b in buckets])
        self._simulator.set(work.ready[flags.bucket])
        self._in_flight.append(work)
        yield from self._complete(buckets, flags.bucket)

    def _send_when_ready(self, of_gradients: Sequence[tuple[ScheduledBucket, Thread]]) -> Thread:
        """Run the backward pass, and the work for each bucket at its time. Buckets of programs keep their order.

        With offload, the buckets are copied to the host one after the other while the backward pass goes on.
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
            yield self._copy(bucket, "collect")
        if bucket.number in work.ready:
            self._simulator.set(work.ready[bucket.number])

    def _complete(self, buckets: Sequence[ScheduledBucket], flags: int) -> Thread:
        """Wait for the exchange that is due for each bucket. With a delay, copy the result into the gradients."""
        delays = [bucket.program.transfers[0].delay for bucket in buckets]
        for bucket, delay in zip(buckets, delays, strict=True):
            if len(self._in_flight) <= delay:
                continue
            work = self._in_flight[-1 - delay]
            yield from (work.completed[number] for number in (bucket.number, flags) if number in work.completed)
            if delay:
                yield self._copy(bucket, "apply")
            yield from self._programs.copies(bucket, 1)
        while len(self._in_flight) > max(delays):
            self._in_flight.popleft()

    def _copy(self, bucket: ScheduledBucket, label: str) -> Compute:
        """A copy between the gradients of a bucket and its exchange buffer."""
        seconds = self._costs.elementwise(sum(p.bytes for p in bucket.members), 2, 1)
        return Compute(seconds, "compute", label, bucket.number)
