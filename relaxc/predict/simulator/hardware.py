"""A discrete-event simulator of one worker's host: its cores, kernels, network links and exchange threads.

An exchange thread processes pieces in the same order as runtime/engine/exchange_queue.cpp.
"""

import heapq
import itertools
import math
from collections import Counter, defaultdict
from collections.abc import Generator, Hashable, Iterable, Sequence
from dataclasses import dataclass, field, replace
from functools import cache
from itertools import groupby
from typing import NamedTuple

from relaxc.model.profile import Profile
from relaxc.plan.enums import ActionKind
from relaxc.plan.manifest import CodecPlan, ExchangePlan
from relaxc.plan.message_layout import Layout
from relaxc.plan.routes import Kernel
from relaxc.plan.schedule.plan_schedule import ScheduledBucket
from relaxc.plan.schedule.routes import DEFAULT_BANDWIDTH, pipeline_depth, window_bytes
from relaxc.plan.schedule.transfers import Action, Piece, TransferSchedule
from relaxc.predict.host_rates import GPU_FITTED_SLOWDOWN, GPU_LAUNCH_SECONDS, GPU_MEMORY_RATE
from relaxc.predict.network import LinearCost, Network, SharedLinks, all_reduce_cost, ring_utilization, shared_links
from relaxc.predict.simulator.matrix_costs import CPU_MATRICES, GPU_MATRICES, MatrixCosts
from relaxc.predict.simulator.timeline import Activity

SAME_TIME = 1e-12
"""Seconds. Times with a smaller difference count as equal, because of rounding."""

SCALING_BYTES = 1.5
"""For each element, the scales of `equilibrate` cost as much as this many bytes, both when a kernel reads the gradient
and when one writes its mean. This includes a share of the steps that measure the norms."""

CORES = 2
"""The cores of a worker, unless they are known: one for the training loop and one for the exchange."""


@dataclass(frozen=True, slots=True)
class Compute:
    """Seconds of a core. The work appears in the timeline if it has a lane."""

    seconds: float
    lane: str
    label: str
    bucket: int = -1


@dataclass(eq=False)
class SimulatedEvent:
    """Something that happens once, at `time`."""

    time: float | None = None
    """None until it has happened."""
    waiting: list[Thread] = field(default_factory=list)


Need = Compute | SimulatedEvent
Thread = Generator[Need]


@dataclass(eq=False, slots=True)
class _Task:
    """A thread that computes."""

    thread: Thread
    need: Compute
    start: float
    remaining: float


class Simulator:
    """Runs threads in simulated time. `spans` records their activities, in the order in which they ended.

    A thread is a generator. It yields a `Compute` to use a core, or a `SimulatedEvent` to wait for this event.
    If more threads compute than there are cores, they all become slower by the same factor.
    """

    def __init__(self, cores: int) -> None:
        self.now = 0.0
        self.spans: list[Activity] = []
        self._cores = cores
        self._runnable: list[Thread] = []
        self._computing: list[_Task] = []
        self._timers: list[tuple[float, int, SimulatedEvent]] = []
        self._count = itertools.count()

    def start(self, thread: Thread) -> None:
        self._runnable.append(thread)

    def set(self, event: SimulatedEvent) -> None:
        """Let an event happen now, unless it has happened before."""
        if event.time is None:
            event.time = self.now
            self._runnable += event.waiting
            event.waiting = []

    def at(self, time: float) -> SimulatedEvent:
        """An event that happens at this time, or now if the time has passed."""
        event = SimulatedEvent()
        if time <= self.now + SAME_TIME:
            event.time = self.now
        else:
            heapq.heappush(self._timers, (time, next(self._count), event))
        return event

    def run(self) -> None:
        """Run until no thread can continue."""
        while self._runnable or self._computing or self._timers:
            if self._runnable:
                self._advance(self._runnable.pop(0))
                continue
            speed = min(1.0, self._cores / len(self._computing)) if self._computing else 1.0
            next_end = min((task.remaining for task in self._computing), default=math.inf) / speed
            next_timer = self._timers[0][0] - self.now if self._timers else math.inf
            self._pass_time(min(next_end, max(next_timer, 0.0)), speed)

    def _advance(self, thread: Thread) -> None:
        """Run a thread until it has to wait."""
        for need in thread:
            if isinstance(need, Compute) and need.seconds > 0:
                self._computing.append(_Task(thread, need, self.now, need.seconds))
                return
            if isinstance(need, SimulatedEvent) and need.time is None:
                need.waiting.append(thread)
                return

    def _pass_time(self, seconds: float, speed: float) -> None:
        self.now += seconds
        for task in self._computing:
            task.remaining -= seconds * speed
        ended = [task for task in self._computing if task.remaining <= SAME_TIME]
        if ended:
            self._computing = [task for task in self._computing if task.remaining > SAME_TIME]
        for task in ended:
            need = task.need
            if need.lane:
                self.spans.append(Activity(need.lane, task.start, self.now, need.label, need.bucket))
            self._runnable.append(task.thread)
        while self._timers and self._timers[0][0] <= self.now + SAME_TIME:
            self.set(heapq.heappop(self._timers)[2])


@dataclass(frozen=True)
class Processor:
    """The processor that runs the kernels of a worker."""

    kernel: LinearCost
    """A call of a kernel, by the bytes that it reads and writes."""
    message: LinearCost
    """The processor time that the sender and the receiver each spend on a message, for copies and system calls."""
    matrices: MatrixCosts
    cores: int = CORES
    """With one core, computation, kernels and messages take turns."""
    fitted_slowdown: float = 1.0
    """The kernels of `fitted` are compute-bound, and take this many times as long as their bytes suggest."""


CPU = Processor(LinearCost(2e-6, 1 / 8e9), LinearCost(30e-6, 0.5e-9), CPU_MATRICES, fitted_slowdown=6)
"""The rates of a slow core. To measure another, run processor_time and codec_speed of benchmarks/step_time/."""
GPU = Processor(
    LinearCost(GPU_LAUNCH_SECONDS, 1 / GPU_MEMORY_RATE),
    LinearCost(0.0, 0.0),
    GPU_MATRICES,
    fitted_slowdown=GPU_FITTED_SLOWDOWN,
)
"""Messages cost a card no time."""


def processor_of(profile: Profile, network: Network, cores: int = CORES) -> Processor:
    """Return the processor of a worker with this profile. With offload it is the CPU, and the model takes no core."""
    if profile.device != "cuda":
        return replace(CPU, cores=cores)
    return GPU if network.offload is None else replace(CPU, cores=cores + 1)


@dataclass(frozen=True, slots=True)
class KernelCost:
    """The seconds that a kernel spends on decoding and on encoding."""

    decode: float
    encode: float


@dataclass(frozen=True)
class KernelCosts:
    """Estimates the seconds of kernels from their bytes. It assumes that the memory's bandwidth limits each kernel."""

    processor: Processor
    offload: LinearCost | None
    broadcast: LinearCost | None = None

    def coding(self, codec: CodecPlan, elements: int) -> float:
        """The cost of encoding a message, or of decoding one."""
        factor = self.processor.fitted_slowdown if any(f.wire.kind == "fitted" for f in codec.layout.fields) else 1
        return self.processor.kernel.at(factor * elements * _bytes_of_an_element(codec.layout))

    def route_kernel(self, kernel: Kernel, exchange: ExchangePlan, elements: int, inputs: int) -> KernelCost:
        """The cost of a route's kernel, which decodes and adds its inputs and may encode the sum."""
        assert exchange.codec is not None
        cost = self.coding(exchange.codec, elements)
        has_scales = exchange.equilibration_threshold and (kernel.reads_tensor or kernel.decodes)
        scaling = SCALING_BYTES * elements * self.processor.kernel.seconds_per_byte if has_scales else 0.0
        decode = cost * (min(inputs, 1) if kernel.checks else inputs)
        if kernel.decodes or kernel.checks:
            return KernelCost(decode + scaling, 0.0)
        return KernelCost(decode, cost + scaling + (self.elementwise(elements, 2) if kernel.residual else 0.0))

    def elementwise(self, elements: int, operands: int, real_bytes: int = 4) -> float:
        """The cost of elementwise operations, which read or write each operand once."""
        return self.processor.kernel.at(elements * operands * real_bytes)

    def offload_copies(self, bucket: ScheduledBucket, operands: int = 1) -> float:
        """The cost of copying this number of operands of a bucket between CPU and device; 0 without offload."""
        return 0.0 if self.offload is None else operands * sum(self.offload.at(p.bytes) for p in bucket.members)


@cache
def _bytes_of_an_element(layout: Layout) -> float:
    """The bytes of an element in f32 and in its message."""
    elements = 1 << 16
    return 4 + layout.bytes_of(elements) / elements


class MessageRun(NamedTuple):
    """Messages with the same tag that follow one another on a link."""

    work: Work
    tag: Hashable
    within_host: bool
    sizes: list[int]
    bucket: int


class Links:
    """Simulates messages. `message` is `Processor.message`.

    All workers are assumed to do the same at the same time. So messages from peers are sent when this worker sends its
    own messages with the same tag. A message keeps the link busy for the time of its bytes, and arrives after the
    latency. Messages that follow one another on a link are simulated together, which keeps the simulation of many
    workers fast.
    """

    def __init__(self, simulator: Simulator, network: Network, workers: int, message: LinearCost) -> None:
        self._simulator = simulator
        self.network = network
        self._workers = workers
        self._message = message
        rate = network.rate if network.link.seconds_per_byte else DEFAULT_BANDWIDTH
        self.window = window_bytes(rate, network.cost(workers <= network.per_host).fixed)
        self._shared: dict[int, SharedLinks] = {}
        self._sent: dict[Hashable, dict[bool, float]] = defaultdict(dict)
        """When the messages with a tag were sent. The key is True within the host, and False between hosts."""
        self._out_free: dict[bool, float] = defaultdict(float)
        self._in_free: dict[tuple[Work, bool], float] = defaultdict(float)
        """When the links are free. The incoming link has one time for each exchange, since concurrent exchanges don't
        call `receive` in the order of arrival. `_out_free` already accounts for their shared bandwidth."""
        self._all_reduce_ends = 0.0, 0.0
        """When the last two all-reduces end. Gloo runs two at a time."""

    def shared(self, exchange: ExchangePlan | None) -> SharedLinks:
        """How the messages of an exchange share the link of the host. None stands for messages to all workers."""
        if id(exchange) not in self._shared:
            self._shared[id(exchange)] = shared_links(exchange, self._workers, self.network.per_host)
        return self._shared[id(exchange)]

    def _cost(self, run: MessageRun, sharing: float) -> tuple[float, float]:
        """The latency of messages and the seconds of their bytes. `sharing` workers share the link to other hosts."""
        cost = self.network.cost(run.within_host)
        return cost.fixed, cost.seconds_per_byte * sum(run.sizes) * (1 if run.within_host else sharing)

    def send(self, run: MessageRun, sharing: float, exchange_start: float) -> None:
        """Send as soon as the link is free.

        When an exchange starts, the receiver tells the sender that it is ready. Gloo sends no bytes before this notice
        has arrived. So an exchange on the route `all` waits for the latency three times.
        """
        latency, seconds = self._cost(run, sharing)
        free = max(self._simulator.now, self._out_free[run.within_host])
        start = max(free, exchange_start + latency)
        self._out_free[run.within_host] = self._sent[run.work, run.tag][run.within_host] = end = start + seconds
        if start > free:
            self._simulator.spans.append(Activity("latency", free, start, "latency", run.bucket))
        self._simulator.spans.append(Activity("link", start, end, f"{sum(run.sizes)} bytes sent", run.bucket))
        self._copy(start, run.sizes)

    def receive(self, run: MessageRun, sharing: float) -> SimulatedEvent:
        """Return an event that happens when all messages have arrived."""
        latency, seconds = self._cost(run, sharing)
        own = self._sent[run.work, run.tag]
        sent = own.get(run.within_host, max(own.values(), default=self._simulator.now))
        self._in_free[run.work, run.within_host] = end = max(sent, self._in_free[run.work, run.within_host] + seconds)
        if end > sent + SAME_TIME:  # the link to this worker is slower or busier than the link from it
            self._simulator.spans.append(Activity("link", sent, end, f"{sum(run.sizes)} bytes received", run.bucket))
        self._simulator.spans.append(Activity("latency", end, end + latency, "latency", run.bucket))
        self._copy(end + latency, run.sizes)
        return self._simulator.at(end + latency)

    def forward_result(self, piece: QueuedPiece) -> Thread:
        """Send the result of a piece to the followers, unless it is broadcast later."""
        if self.network.forwarding is not None:
            start = max(self._simulator.now, self._out_free[True])
            self._out_free[True] = end = start + self.network.forwarding.at(piece.result_bytes)
            self._simulator.spans.append(Activity("link", start, end, "forwarded within the host", piece.bucket))
            yield self._simulator.at(end)

    def _copy(self, start: float, sizes: list[int]) -> None:
        """Occupy a core with messages from the time `start` on."""

        def thread() -> Thread:
            yield self._simulator.at(start)
            yield Compute(seconds, "", "wire")

        if seconds := self._message.fixed * len(sizes) + self._message.seconds_per_byte * sum(sizes):
            self._simulator.start(thread())

    def all_reduce(self, count: int, bucket: int) -> SimulatedEvent:
        """All-reduce `count` bytes. Two concurrent all-reduces overlap their latency, but share the bandwidth."""
        cost = all_reduce_cost(self.network, self._workers)
        start = max(self._simulator.now, self._out_free[False])
        end_if_alone = max(self._simulator.now, self._all_reduce_ends[0]) + cost.at(count)
        end = self._out_free[False] = max(end_if_alone, start + cost.seconds_per_byte * count)
        self._all_reduce_ends = self._all_reduce_ends[1], end
        # The ring alternates between sending and waiting. The timeline has the sum of each.
        sent = start + cost.seconds_per_byte * count * ring_utilization(self.network, self._workers)
        self._simulator.spans.append(Activity("link", start, sent, f"all-reduce of {count} bytes", bucket))
        self._simulator.spans.append(Activity("latency", sent, end, "latency", bucket))
        self._copy(start, [count // self._workers] * 4 * (self._workers - 1))  # both ends of each step of the ring
        return self._simulator.at(end)


@dataclass(frozen=True, slots=True)
class QueuedPiece:
    """A piece of a bucket, or a whole bucket to all-reduce."""

    bucket: int
    piece: Piece | None
    """None for an all-reduce."""
    exchange: ExchangePlan | None
    """None where no kernels run."""
    dense_bytes: int = 0
    """The bytes of the all-reduce."""

    @property
    def phases(self) -> int:
        return 2 if self.piece is None else len(self.piece.phases)

    @property
    def result_bytes(self) -> int:
        """The bytes that hold the result: the messages of the last phase, and one of this worker."""
        if self.piece is None:
            return self.dense_bytes
        sizes = [self.piece.buffers[a.buffer] for a in self.piece.phases[-1] if a.kind == ActionKind.RECEIVE]
        return sum(sizes) + max(sizes, default=0)


def queued_pieces(bucket: int, exchange: ExchangePlan, schedule: TransferSchedule) -> list[QueuedPiece]:
    """The pieces of one transfer of a bucket."""
    if schedule.dense_bytes:
        return [QueuedPiece(bucket, None, None, schedule.dense_bytes)]
    return [QueuedPiece(bucket, piece, exchange if exchange.codec else None) for piece in schedule.pieces]


@dataclass(eq=False)
class Work:
    """One execution of an exchange for several buckets, as c10d::Work. The events are by bucket."""

    pieces: Sequence[QueuedPiece]
    ready: dict[int, SimulatedEvent] = field(default_factory=dict)
    """The bucket may be sent."""
    completed: dict[int, SimulatedEvent] = field(default_factory=dict)
    """The result has arrived."""
    all_completed: SimulatedEvent = field(default_factory=SimulatedEvent)

    def __post_init__(self) -> None:
        for piece in self.pieces:
            self.ready.setdefault(piece.bucket, SimulatedEvent())
            self.completed.setdefault(piece.bucket, SimulatedEvent())


class Queue:
    """Runs the exchanges of one iteration at the same time, after those of the previous iteration have ended."""

    def __init__(self, simulator: Simulator, links: Links, costs: KernelCosts) -> None:
        self._simulator = simulator
        self._links = links
        self._costs = costs
        self._iteration: int | None = None
        self._latest: list[Work] = []
        """The works of `_iteration`."""
        self._earlier: list[Work] = []
        """The works that `_latest` waits for."""

    def push(self, work: Work, iteration: int | None = None) -> None:
        """Add a work. Without an `iteration`, it runs alone."""
        if iteration is None or iteration != self._iteration:
            self._iteration, self._earlier, self._latest = iteration, self._latest, []
        self._latest.append(work)
        self._simulator.start(self._run(work, self._earlier))

    def _run(self, work: Work, earlier: Sequence[Work]) -> Thread:
        yield from (each.all_completed for each in earlier)
        yield from _Execution(work, self._simulator, self._links, self._costs).run()
        for event in work.completed.values():
            self._simulator.set(event)
        self._simulator.set(work.all_completed)


class _Execution:
    """Executes pieces as a pipeline.

    Phase k of piece i belongs to slot i + k * depth. With a depth of 2, pieces 0, 1 and 2 start before piece 0 runs
    phase 1. While the next bucket is not ready, the started pieces may advance by fewer than 2 * depth slots.
    """

    def __init__(self, work: Work, simulator: Simulator, links: Links, costs: KernelCosts) -> None:
        self._work = work
        self._simulator = simulator
        self._links = links
        self._costs = costs
        self._pieces = work.pieces
        self._depth = pipeline_depth(links.window, [p.piece.size if p.piece else 0 for p in work.pieces])
        self._phase = [0] * len(self._pieces)
        """The next phase of each piece."""
        self._all_reduces: dict[int, SimulatedEvent] = {}
        self._in_flight: list[tuple[float, int, int]] = []
        """A heap with the slot, the next phase and the index of each started piece."""
        self._unfinished = Counter(piece.bucket for piece in self._pieces)
        """The number of unfinished pieces by bucket."""
        self._started = 0
        self._start_time = 0.0

    def run(self) -> Thread:
        if self._pieces:
            yield self._next_ready()
        self._start_time = self._simulator.now
        while self._started < len(self._pieces) or self._in_flight:
            if self._starts_next():
                yield self._next_ready()
                self._started += 1
                yield from self._advance(self._started - 1)
            else:
                yield from self._advance(heapq.heappop(self._in_flight)[-1])

    def _next_ready(self) -> SimulatedEvent:
        return self._work.ready[self._pieces[self._started].bucket]

    def _starts_next(self) -> bool:
        """Whether the next piece starts before a started piece continues."""
        slot = self._in_flight[0][0] if self._in_flight else math.inf
        if self._started == len(self._pieces) or slot < self._started:
            return False
        return slot >= self._started + 2 * self._depth or self._next_ready().time is not None

    def _advance(self, index: int) -> Thread:
        """Do the next phase of a piece."""
        queued, phase = self._pieces[index], self._phase[index]
        if queued.piece is not None:
            yield from self._actions(index, queued, queued.piece, queued.piece.phases[phase])
        elif phase == 0:
            self._all_reduces[index] = self._links.all_reduce(queued.dense_bytes, queued.bucket)
        else:
            yield self._all_reduces[index]
        self._phase[index] = next_phase = phase + 1
        if next_phase < queued.phases:
            slot = math.inf if queued.piece is None else index + next_phase * self._depth  # all-reduces end last
            heapq.heappush(self._in_flight, (slot, next_phase, index))
            return
        yield from self._links.forward_result(queued)
        self._unfinished[queued.bucket] -= 1
        if not self._unfinished[queued.bucket]:
            self._simulator.set(self._work.completed[queued.bucket])

    def _actions(self, index: int, queued: QueuedPiece, piece: Piece, actions: Iterable[Action]) -> Thread:
        shared = self._links.shared(queued.exchange)
        per_host = self._links.network.per_host
        for (kind, tag, within_host), alike in groupby(actions, lambda a: (a.kind, a.tag, a.peer < per_host)):
            if kind in (ActionKind.RUN, ActionKind.CHECK):
                yield from self._kernels(queued, alike)
            elif kind in (ActionKind.SEND, ActionKind.RECEIVE):
                sizes = [piece.buffers[action.buffer] for action in alike]
                run = MessageRun(self._work, (index, tag), within_host, sizes, queued.bucket)
                if kind == ActionKind.SEND:
                    self._links.send(run, shared.out, self._start_time)
                else:
                    yield self._links.receive(run, shared.into)

    def _kernels(self, queued: QueuedPiece, actions: Iterable[Action]) -> Thread:
        for action in actions:
            if action.kernel is not None and queued.exchange is not None:
                elements = sum(r.elements for r in action.ranges)
                cost = self._costs.route_kernel(action.kernel, queued.exchange, elements, len(action.inputs))
                yield Compute(cost.decode, "decode", action.kernel.label, queued.bucket)
                yield Compute(cost.encode, "encode", action.kernel.label, queued.bucket)
