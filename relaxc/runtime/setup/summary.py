"""The line of the log that says what attach has set up."""

from __future__ import annotations

from relaxc.runtime.attach_results import ScheduledPlan
from relaxc.runtime.comm.transport_choice import TransportChoice
from relaxc.schedule.ddp import ddp_bytes
from relaxc.schedule.mean_bytes import own_mean_bytes
from relaxc.units import format_bytes


def summary(scheduled: ScheduledPlan, transport: TransportChoice) -> str:
    """Name the spec, the workers, the transport, and this worker's bytes relative to DistributedDataParallel."""
    manifest, workers = scheduled.manifest, scheduled.schedule.workers
    has_file = not manifest.spec.startswith("<")
    spec = manifest.spec if has_file else f"`{'; '.join(body.statement for body in manifest.bodies)}`"
    if workers == 1:
        return f"attached {spec} on 1 worker, which sends nothing"
    sent, is_limit = own_mean_bytes(scheduled.schedule)
    of_ddp = ddp_bytes(scheduled.parameters.parameters, workers)
    size = format_bytes(sent) if sent >= 10_000 else f"{sent:,.0f} bytes"  # not "0.00 MB"
    return (
        f"attached {spec} on {workers} workers over {transport}; this worker sends "
        f"{'at most ' * is_limit}{size} per iteration, {100 * sent / max(of_ddp, 1):.3g} % of DDP's bytes"
    )
