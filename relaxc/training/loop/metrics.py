"""Measures a run: the counters of `stats()`, the drift of the replicas, `metrics()` and the periodic log line."""

from __future__ import annotations

import math
import time
from collections import deque
from collections.abc import Mapping, Sequence
from contextlib import suppress

import msgspec
import numpy as np
import torch
from torch.distributed import DistError

from relaxc.training.attach_results import Connection, ScheduledPlan
from relaxc.training.comm.collectives import in_parts, part_elements
from relaxc.training.comm.process_groups import ProcessGroups
from relaxc.training.detection import Poller
from relaxc.training.exchange.kernel_calls import BoundBucket
from relaxc.training.execution.optimizer_programs import OptimizerPrograms
from relaxc.training.membership.store import StaleViewError

COUNTERS = (
    "bytes_sent", "exchange_seconds", "kernel_seconds", "exposed_seconds", "exchanges", "resent_blocks",
    "predicted_bytes", "program_exchanges", "started", "applied", "dropped", "matching_seconds", "control_bytes",
    "control_seconds", "steps", "ddp_bytes", "summed_staleness", "host_bytes",
)  # fmt: skip
"""The keys whose values only grow while a plan is attached."""

LOG_INTERVAL = 100
"""Iterations between two lines of the log."""
LOG_READER = "relaxc.log"

Metrics = dict[str, float | str]
Totals = Mapping[str, float]
"""The result of `AttachedPlan.stats()`."""

ITERATIONS_BETWEEN_SKETCHES = 50
SECONDS_BETWEEN_SKETCHES = 20.0
"""For asynchronous plans, whose workers are in different iterations at the same time."""
SUMS = 251
"""The length of a sketch, which gives an error of about 5 %. It is prime, so that a sum doesn't follow a column."""
MOST_WORKERS = 8
"""At most this many evenly spaced ranks write a sketch. This limits the work of the store."""
PAUSES = (0.02, 0.1, 0.3, 1.0, 2.0, 4.0, 8.0)
"""Seconds between the attempts to read the sketches that are still missing."""
IDLE = 3600.0
"""Seconds for which the thread sleeps if no sketch is missing. The next sketch wakes it."""


def carried_over(stats: dict[str, float | int], connection: Connection) -> dict[str, float | int]:
    """Return the counters of `stats` that restart at 0 in the next view. The reducer's `iterations` don't restart."""
    names = (*COUNTERS, "staleness", "iterations") if connection.programs else (*COUNTERS, "staleness")
    return {name: stats[name] for name in names if name in stats}


def host_bytes(stats: dict[str, float | int], scheduled: ScheduledPlan, connection: Connection) -> int:
    """Return the bytes that have left this host. The other processes are not asked, since they follow the same plan."""
    local, processes = len(scheduled.hosts.local), len(scheduled.hosts.by_rank)
    if local == processes:  # the members of other hosts have left
        return 0
    worker_bytes = stats["predicted_bytes" if scheduled.worker_hosts else "bytes_sent"]  # a follower sends no message
    control = stats["control_bytes"] * local * (processes - local) / (processes - 1)
    consensus = 0 if connection.host is None else connection.host.consensus_bytes
    return round(worker_bytes * scheduled.host_factor + control + consensus)


def stats_of(scheduled: ScheduledPlan, connection: Connection, steps: int) -> dict[str, float | int]:
    schedule, programs = scheduled.schedule, connection.programs
    asynchronous = programs.async_exchanges
    exchanges = () if asynchronous is None else asynchronous.exchanges
    engines = [connection.gradient_engine, programs.engine, *(e.engine for e in exchanges)]
    counters = [engine.counters() for engine in engines]
    gradient_exchanges = counters[0]["exchanges"]
    stats = {key: sum(each[key] for each in counters) for key in counters[0]} | {
        "exchanges": gradient_exchanges,
        "steps": steps,
        "iterations": steps if programs else connection.reducer.iterations,
        "staleness": max((body.staleness for body in scheduled.manifest.bodies), default=0),
        "predicted_bytes_per_iteration": schedule.sent_bytes,
        "predicted_bytes": schedule.sent_bytes * gradient_exchanges,
        "buckets": len(schedule.gradient_buckets),
        "workers": schedule.workers,
    }
    if (host := connection.host) is not None:
        for counted in (host.engine.counters(), *(vars(groups.traffic) for groups in host.all_groups)):
            stats |= {key: stats[key] + counted[key] for key in ("bytes_sent", "exposed_seconds")}
    if programs:
        stats["program_exchanges"] = sum(each["exchanges"] for each in counters[1:])
        stats["predicted_bytes"] += programs.transfers.predicted_bytes
    if asynchronous is not None:
        stats |= asynchronous.stats()
        stats["staleness"] = max(stats["staleness"], *(exchange.stats.max_staleness for exchange in exchanges))
        stats["exposed_seconds"] += sum(exchange.stats.exposed_seconds for exchange in exchanges)
    return stats


class Intervals:
    """Remembers the totals at the last call of each reader. A reader's first interval begins with attach."""

    def __init__(self, at_attach: Totals) -> None:
        # The first interval includes the bytes of attach, but not its waits, which are mostly for late workers.
        self._first = {"clock": time.perf_counter(), "exposed_seconds": at_attach["exposed_seconds"]}
        self._last: dict[str, Totals] = {}

    def advance(self, reader: str, totals: Totals) -> Totals:
        """Return by how much each total has grown since the last call of `reader`. `clock` has the seconds."""
        last = self._last.get(reader, self._first)
        now = {**totals, "clock": time.perf_counter()}
        self._last[reader] = now
        return {name: value - last.get(name, 0) for name, value in now.items()}


def metrics_of(
    grown: Totals, members: int, drift: float | None, scheduled: ScheduledPlan, connection: Connection
) -> Metrics:
    """Return the metrics of an interval in which the totals have grown by `grown`. Unknown values are left out."""
    metrics = {
        "iterations": grown["steps"],
        "seconds": grown["clock"],
        "wait_share": _ratio(grown["exposed_seconds"], grown["clock"]),
        "bytes_sent": grown["bytes_sent"],
        "host_bytes": grown.get("host_bytes"),
        "bytes_share": _ratio(grown.get("host_bytes", grown["bytes_sent"]), grown["ddp_bytes"]),
        **_compression_errors(connection.buckets),
        "drift": drift,
        "staleness": _staleness(grown, scheduled),
        "members": members,
        "skipped_share": _ratio(grown["skipped"], grown["steps"]) if grown["skipped"] else None,
    }
    return {name: value for name, value in metrics.items() if value is not None}


def _ratio(part: float, whole: float) -> float | None:
    return part / whole if whole else None


def _compression_errors(buckets: Sequence[BoundBucket]) -> Metrics:
    """Return the relative errors of the latest measurements, or nothing if there is none."""
    measured = [errors for bucket in buckets for errors in bucket.errors.copy().values()]
    sums = [each for errors in measured for each in errors.by_parameter()]
    ratios = [(error / value, name) for name, error, value in sums if value]
    if not ratios:
        return {}
    worst, name = max(ratios)
    overall = math.sqrt(sum(error for _, error, _ in sums) / sum(value for _, _, value in sums))
    return {"compression_error": overall, "worst_compression_error": math.sqrt(worst), "worst_parameter": name}


def _staleness(grown: Totals, scheduled: ScheduledPlan) -> float | None:
    """Return the mean age of the asynchronous results that were applied, or else the largest delay of the spec."""
    if "applied" in grown:
        return _ratio(grown["summed_staleness"], grown["applied"])
    return max(scheduled.manifest.bodies[body].staleness for body in scheduled.schedule.bodies)


PHRASES = {
    "wait_share": "waited {wait_share:.0%} of the time",
    "bytes_share": "sent {percent:.3g}% of DDP's bytes",
    "compression_error": "compression error {compression_error:.2g} "
    "(worst {worst_compression_error:.2g} in {worst_parameter})",
    "drift": "drift {drift:.2g}",
    "staleness": "staleness {staleness:.3g}",
    "members": "members {members}",
    "skipped_share": "skipped {skipped_share:.0%} of the iterations",
}


def log_line(iteration: int, metrics: Metrics) -> str:
    percent = 100 * float(metrics.get("bytes_share", 0))
    phrases = [phrase.format(**metrics, percent=percent) for name, phrase in PHRASES.items() if name in metrics]
    return f"iteration {iteration}: {', '.join(phrases)}"


class Sketch(msgspec.Struct, frozen=True):
    """A summary of a worker's weights: f32 `sums`, and the `norm`. Sketches of the same `moment` are compared."""

    moment: int
    sums: bytes
    norm: float


def make_sketch(weights: Sequence[torch.Tensor], moment: int) -> Sketch:
    """Cut the concatenated weights into rows of SUMS elements, and add up the rows with random signs.

    The number of operators does not depend on the number of tensors, and the host waits once for the device.
    """
    device = weights[0].device
    rows_of_part = part_elements(weights) // SUMS
    count = -(-sum(weight.numel() for weight in weights) // SUMS)
    signs = torch.from_numpy(np.random.default_rng(moment).choice(np.array([-1, 1], np.float32), (count, 1)))
    signs = signs.pin_memory().to(device, non_blocking=True) if device.type == "cuda" else signs.to(device)
    by_dtype = sorted(weights, key=lambda weight: str(weight.dtype))  # a GPU concatenates mixed dtypes one by one
    flats = (weight.detach().as_strided((weight.numel(),), (1,)) for weight in by_dtype)
    sums = torch.zeros(SUMS, dtype=torch.float32, device=device)
    norms = [sums.new_zeros(())]  # a shard may have no elements
    parts = in_parts(flats, rows_of_part * SUMS)
    for part, signs_of_part in zip(parts, torch.split(signs, rows_of_part), strict=False):
        slices = [flat for _, flat in part]
        if missing := -sum(map(len, slices)) % SUMS:
            slices.append(slices[-1].new_zeros(missing))
        rows = torch.cat(slices).float().view(-1, SUMS)
        norms.append(rows.norm())
        sums += rows.mul_(signs_of_part).sum(0)
    on_host = torch.cat([sums, torch.stack(norms).norm().view(1)]).cpu().numpy()
    return Sketch(moment, on_host[:SUMS].tobytes(), float(on_host[SUMS]))


def relative_drift(sketches: Sequence[Sketch], workers: int) -> float:
    """Return the root mean square distance of `workers` replicas from their average, relative to their norm.

    `sketches` come from at least two of the replicas.
    """
    sums = np.stack([np.frombuffer(sketch.sums, np.float32) for sketch in sketches]).astype(np.float64)
    with np.errstate(all="ignore"):  # the weights of a run that has diverged give NaN
        variance = sums.var(0, ddof=1).sum() * (workers - 1) / workers
        return float(np.sqrt(variance / np.mean(np.square([sketch.norm for sketch in sketches]))))


class SketchExchange:
    """A thread that exchanges sketches through the store. `drift` is the latest result, or None before the first."""

    def __init__(self, groups: ProcessGroups) -> None:
        self.drift: float | None = None
        self._store = groups.store
        self._traffic = groups.traffic
        self._workers = groups.workers
        self._keys = [f"sketch/{rank}" for rank in range(0, groups.workers, -(-groups.workers // MOST_WORKERS))]
        self._own_key = f"sketch/{groups.rank}"
        self._unsent: deque[tuple[int, bytes]] = deque(maxlen=1)
        self._moment = 0
        self._pauses = iter(PAUSES)
        self._poller: Poller | None = None

    def compare(self, weights: Sequence[torch.Tensor], moment: int) -> None:
        """Start the comparison of the replicas at `moment`, and return at once."""
        message = msgspec.msgpack.encode(make_sketch(weights, moment)) if self._own_key in self._keys else b""
        self._traffic.bytes_sent += len(message)
        self._unsent.append((moment, message))
        if self._poller is None:
            self._poller = Poller("relaxc drift", self._poll)
            self._poller.start()
        self._poller.wake()

    def stop(self) -> None:
        if self._poller is not None:
            self._poller.stop()

    def _poll(self) -> float:
        with suppress(DistError, StaleViewError):  # while the store is lost, the last drift holds
            return self._exchange()
        return IDLE

    def _exchange(self) -> float:
        if self._unsent:
            self._moment, message = self._unsent.pop()
            self._pauses = iter(PAUSES)
            if message:
                self._store.set(self._own_key, message)  # type: ignore[arg-type]  # the store takes bytes, too
            return next(self._pauses)
        sketches = self._read()
        pause = next(self._pauses, IDLE)
        if len(sketches) < len(self._keys) and pause != IDLE:
            return pause
        if len(sketches) > 1:  # workers whose sketch is still missing are lost or have stopped training
            self.drift = relative_drift(sketches, self._workers)
        return IDLE

    def _read(self) -> list[Sketch]:
        """Return the sketches of the current moment that have arrived."""
        keys = self._keys if self._store.check(self._keys) else [k for k in self._keys if self._store.check([k])]
        if not keys:
            return []
        latest = [msgspec.msgpack.decode(raw, type=Sketch) for raw in self._store.multi_get(keys)]
        return [sketch for sketch in latest if sketch.moment == self._moment]


class Drift:
    """Decides when the replicas are compared. All workers decide alike without a message.

    Now and then a worker computes a sketch of its weights: a few sums with random signs, which are the same on all
    workers. The distance between two sketches estimates the distance between the weights (Charikar et al., 2002). A
    thread writes the sketch to the store, and reads the sketches of the other workers.
    """

    def __init__(self, scheduled: ScheduledPlan, connection: Connection) -> None:
        self._programs = connection.programs
        self._weights = scheduled.parameters.local
        self._may_differ = connection.groups.workers > 1 and bool(scheduled.weights_with("local", "runs"))
        self.exchange = SketchExchange(connection.groups)
        self._interval: int | None = None
        """The number of the interval with the last sketch. The first interval has no sketch."""

    @property
    def latest(self) -> float | None:
        """The latest estimate, or None before the first. It is 0 if the plan keeps the weights equal."""
        return self.exchange.drift if self._may_differ else 0.0

    def after_step(self, stepped: OptimizerPrograms) -> None:
        """Called after the optimizer's step and before the program goes on.

        A synchronous plan is measured in an iteration with an exchange, since its replicas are farthest apart then.
        """
        programs = self._programs
        if not self._may_differ or stepped is not programs.per_optimizer[0]:
            return
        if programs.async_exchanges is not None:
            moment = interval = int(time.time() / SECONDS_BETWEEN_SKETCHES)
        else:
            moment = stepped.t + 1
            interval = moment // ITERATIONS_BETWEEN_SKETCHES
        if self._interval is None:
            self._interval = interval
        exchanges = (group.starts_exchange for group in stepped.lockstep_groups)
        if interval != self._interval and (not programs.is_synchronous or any(exchanges)):
            self._interval = interval
            self.exchange.compare(self._weights, moment)
