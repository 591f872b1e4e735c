"""The counters that `AttachedPlan.stats()` returns."""

from __future__ import annotations

from relaxc.runtime.attach_results import Connection, ScheduledPlan

COUNTERS = (
    "bytes_sent", "exchange_seconds", "kernel_seconds", "exposed_seconds", "exchanges", "resent_blocks",
    "predicted_bytes", "program_exchanges", "started", "applied", "dropped", "matching_seconds", "control_bytes",
    "control_seconds", "steps", "ddp_bytes", "summed_staleness", "host_bytes",
)  # fmt: skip
"""The keys whose values only grow while a plan is attached."""


def carried_over(stats: dict[str, float | int], connection: Connection) -> dict[str, float | int]:
    """Return the counters of `stats` that restart at 0 in the next view. The reducer's `iterations` don't restart."""
    names = (*COUNTERS, "staleness", *(("iterations",) if connection.programs else ()))
    return {name: stats[name] for name in names if name in stats}


def host_bytes(stats: dict[str, float | int], scheduled: ScheduledPlan, connection: Connection) -> int:
    """Return the bytes that have left this host. The other processes are not asked, since they follow the same plan."""
    local, processes = len(scheduled.hosts.local), len(scheduled.hosts.by_rank)
    if local == processes:  # the members of other hosts have left
        return 0
    of_worker = stats["predicted_bytes" if scheduled.worker_hosts else "bytes_sent"]  # a follower sends no message
    control = stats["control_bytes"] * local * (processes - local) / (processes - 1)
    consensus = 0 if connection.host is None else connection.host.consensus_bytes
    return round(of_worker * scheduled.host_factor + control + consensus)


def stats_of(scheduled: ScheduledPlan, connection: Connection, steps: int) -> dict[str, float | int]:
    schedule, programs = scheduled.schedule, connection.programs
    asynchronous = programs.async_exchanges
    exchanges = () if asynchronous is None else asynchronous.exchanges
    engines = [connection.gradient_engine, programs.engine, *(e.engine for e in exchanges)]
    counters = [engine.counters() for engine in engines]
    of_gradients = counters[0]["exchanges"]
    stats = {key: sum(each[key] for each in counters) for key in counters[0]} | {
        "exchanges": of_gradients,
        "steps": steps,
        "iterations": steps if programs else connection.reducer.iterations,
        "staleness": max((body.staleness for body in scheduled.manifest.bodies), default=0),
        "predicted_bytes_per_iteration": schedule.sent_bytes,
        "predicted_bytes": schedule.sent_bytes * of_gradients,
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
        stats["staleness"] = max(stats["staleness"], asynchronous.max_staleness)
        stats["exposed_seconds"] += sum(exchange.stats.exposed_seconds for exchange in exchanges)
    return stats
