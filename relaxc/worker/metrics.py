"""Computes the metrics of a run, for `stats()`, `metrics()` and the periodic log line."""

import math
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager

from relaxc.base.log import logger
from relaxc.model.parameters import is_first_process
from relaxc.worker.attach_results import ConnectedPlan, Connection, ScheduledPlan
from relaxc.worker.exchange.kernel_calls import BoundBucket

COUNTERS = (
    "bytes_sent", "exchange_seconds", "kernel_seconds", "exposed_seconds", "exchanges", "resent_blocks",
    "predicted_bytes", "program_exchanges", "started", "applied", "dropped", "matching_seconds", "control_bytes",
    "control_seconds", "steps", "ddp_bytes", "summed_staleness", "host_bytes",
)  # fmt: skip
"""The keys whose values only grow while a plan is attached."""

LOG_INTERVAL = 100
"""Iterations between two lines of the log."""
LOG_READER = "relaxc.base.log"

Metrics = dict[str, float | str]
Totals = Mapping[str, float]
"""The result of `AttachedPlan.stats()`."""


class RunMetrics:
    """Adds up the counters of all connections of one worker, and writes the lines of the log about them."""

    def __init__(self, plan: ConnectedPlan) -> None:
        self._plan = plan
        self._steps = 0
        """The iterations that the present connection has completed."""
        self._ddp_all_reduces = 0
        """The synchronized backward passes of the present connection. DDP would send all gradients in each of them."""
        self._earlier: dict[str, float | int] = {}
        """The counters of the connections that have ended."""
        self._intervals = Intervals(self.stats())
        self._setup_bytes = 0.0
        self.count_setup: Callable[[float], None] = lambda _bytes: None
        """Gets the bytes of each block of `setting_up`. The run summary sets it, since it outlives the worker."""

    @property
    def unit(self) -> str:
        """The log's word for what `Progress.iterations` counts. A plan without an optimizer doesn't see the steps."""
        return "step" if self._plan.checked.training.optimizers else "iteration"

    def all_link_bytes(self) -> float:
        """Return the bytes that this host has sent. On one host, only this process counts."""
        stats = self.stats()
        return stats.get("host_bytes", stats["bytes_sent"])

    def link_bytes(self) -> float:
        """Return the part of `all_link_bytes` outside of `setting_up`."""
        return self.all_link_bytes() - self._setup_bytes

    @contextmanager
    def setting_up(self) -> Iterator[None]:
        """Leave the bytes of this block out of `link_bytes`, since they belong to no step."""
        before = self.link_bytes()
        yield
        sent = self.link_bytes() - before
        self._setup_bytes += sent
        self.count_setup(sent)

    def continue_with(self, plan: ConnectedPlan, keeps_state: bool) -> None:
        """Save the totals so far, and go on with the connection of `plan`, whose counters begin at 0.

        With `keeps_state`, the new connection continues the count of the backward passes itself.
        """
        stats = self.stats()
        names = [*COUNTERS, "staleness"]
        if self._plan.connection.programs or not keeps_state:
            names.append("iterations")
        self._earlier = {name: stats[name] for name in names if name in stats}
        self._plan, self._steps, self._ddp_all_reduces = plan, 0, 0

    def stats(self) -> dict[str, float | int]:
        """Return the counters of all connections so far."""
        _, scheduled, connection = self._plan
        control = connection.groups.traffic
        stats = stats_of(scheduled, connection, self._steps)
        stats["control_bytes"] = control.bytes_sent
        stats["control_seconds"] = control.exposed_seconds
        stats["ddp_bytes"] = self._ddp_all_reduces * scheduled.ddp_bytes
        if scheduled.hosts.count > 1 or "host_bytes" in self._earlier:
            stats["host_bytes"] = host_bytes(stats, scheduled, connection)
        stats["bytes_sent"] += control.bytes_sent
        stats["exposed_seconds"] += control.exposed_seconds
        totals = {name: value + self._earlier.get(name, 0) for name, value in stats.items()}
        return totals | {"staleness": max(stats["staleness"], self._earlier.get("staleness", 0))}

    def of_interval(self, reader: str, drift: float | None) -> Metrics:
        """Return the metrics of `AttachedPlan.metrics`, plus `worst_parameter`, which only the log shows."""
        totals = self.stats()
        grown = self._intervals.advance(reader, totals)
        members = int(totals["workers"] - totals.get("lost_workers", 0))
        return metrics_of(grown, members, drift, self._plan.scheduled, self._plan.connection)

    def count_pass(self) -> None:
        """Count a synchronized backward pass."""
        self._ddp_all_reduces += 1

    def end_iteration(self, iterations: int, drift: float | None) -> None:
        """Count an iteration, and write a line to the log if it is due. The run has now completed `iterations`."""
        self._steps += 1
        if iterations % LOG_INTERVAL == 0:
            metrics = self.of_interval(LOG_READER, drift)  # on all workers, since another one may become rank 0
            if is_first_process(self._plan.connection.groups.rank, self._plan.checked.parameters):
                logger.info("%s %d: %s", self.unit, iterations, log_line(metrics))


def host_bytes(stats: dict[str, float | int], scheduled: ScheduledPlan, connection: Connection) -> int:
    """Return the bytes that have left this host. The other processes are not asked, since they follow the same plan."""
    local, processes = len(scheduled.hosts.local), len(scheduled.hosts.by_rank)
    if local == processes:  # the members of other hosts have left
        return 0
    worker_bytes = stats["predicted_bytes" if scheduled.worker_hosts else "bytes_sent"]  # of the whole host
    control = stats["control_bytes"] * local * (processes - local) / (processes - 1)
    of_leader = 0 if connection.host is None else connection.host.leader_bytes
    return round(worker_bytes * scheduled.host_traffic_factors[connection.transport.name] + control + of_leader)


def stats_of(scheduled: ScheduledPlan, connection: Connection, steps: int) -> dict[str, float | int]:
    schedule, programs = scheduled.schedule, connection.programs
    asynchronous = programs.async_exchanges
    exchanges = () if asynchronous is None else asynchronous.exchanges
    engines = [connection.gradients.engine, programs.engine, *(e.engine for e in exchanges)]
    counters = [engine.counters() for engine in engines]
    gradient_exchanges = connection.gradients.exchanges
    stats = {key: sum(each[key] for each in counters) for key in counters[0]} | {
        "exchanges": gradient_exchanges,
        "steps": steps,
        "iterations": steps if programs else connection.gradients.passes,
        "staleness": scheduled.manifest.longest_delay,
        "predicted_bytes_per_iteration": schedule.sent_bytes,
        "predicted_bytes": schedule.sent_bytes * gradient_exchanges
        + connection.gradients.equilibration.predicted_bytes,
        "buckets": len(schedule.gradient_buckets),
        "workers": schedule.workers,
    }
    if (host := connection.host) is not None:
        for counted in (host.mean.engine.counters(), *(vars(groups.traffic) for groups in host.all_groups)):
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
        "wait_fraction": _ratio(grown["exposed_seconds"], grown["clock"]),
        "bytes_sent": grown["bytes_sent"],
        "host_bytes": grown.get("host_bytes"),
        "bytes_fraction": _ratio(grown.get("host_bytes", grown["bytes_sent"]), grown["ddp_bytes"]),
        **_compression_errors(connection.buckets),
        "drift": drift,
        "staleness": _staleness(grown, scheduled),
        "members": members,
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
    return max(scheduled.manifest.bodies[body].staleness or 0 for body in scheduled.schedule.bodies)


PHRASES = {
    "wait_fraction": "waited {wait_fraction:.0%} of the time for the network or slower ranks",
    "bytes_fraction": "sent {percent:.3g}% of DDP's bytes",
    "compression_error": "compression error {compression_error:.2g} "
    "(worst {worst_compression_error:.2g} in {worst_parameter})",
    "drift": "drift {drift:.2g}",
    "staleness": "staleness {staleness:.3g}",
    "members": "members {members}",
}


def log_line(metrics: Metrics) -> str:
    percent = 100 * float(metrics.get("bytes_fraction", 0))
    phrases = [phrase.format(**metrics, percent=percent) for name, phrase in PHRASES.items() if name in metrics]
    return ", ".join(phrases)
