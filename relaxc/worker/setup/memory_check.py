"""Checks for enough free device memory, or CPU memory with offloading, before the plan's buffers are allocated."""

import re
from contextlib import suppress
from pathlib import Path

import torch

from relaxc.base.units import format_bytes
from relaxc.errors import ModelError
from relaxc.plan.schedule.memory_use import count_memory
from relaxc.plan.schedule.offloaded_operands import bucket_operands
from relaxc.plan.schedule.plan_schedule import Schedule, ScheduledBucket
from relaxc.plan.schedule.transfers import has_messages_per_version
from relaxc.worker.attach_results import ScheduledPlan
from relaxc.worker.exchange.buffers import make_memory
from relaxc.worker.setup.intra_host_connection import host_buckets

MEMINFO = Path("/proc/meminfo")
CGROUP = Path("/sys/fs/cgroup")


def check_cpu_memory(schedule: Schedule) -> None:
    """Check the free CPU memory, since Linux would kill the process without a message.

    Raises ModelError (RX0425) if the plan needs more.
    """
    needed = sum(map(cpu_bytes, schedule.buckets))
    available = available_bytes()
    if available is not None and needed > available:
        raise ModelError(
            "RX0425",
            f"with offload the plan needs {format_bytes(needed)} of CPU memory for each worker, and "
            f"{format_bytes(available)} are available",
            "give the host or the container more memory, or take a spec that stores less",
        )


def cpu_bytes(bucket: ScheduledBucket) -> int:
    """Return the bytes of a bucket's states, residuals, buffers and messages, and of its copies in pinned memory."""
    memory = make_memory(bucket, torch.device("meta"))
    kept = sum(named.flat.tensor.nbytes for named in memory.named())
    versions = [t.copies if has_messages_per_version(t, bucket.workers) else 1 for t in bucket.program.transfers]
    transfers = zip(versions, bucket.first_round, strict=True)
    messages = sum(count * sum(piece.areas) for count, transfer in transfers for piece in transfer.pieces)
    pinned = 1 << (sum(p.bytes for p in bucket.members) - 1).bit_length()  # torch rounds up to a power of two
    return kept + messages + pinned * len(bucket_operands(bucket))


def available_bytes() -> int | None:
    """Return the free bytes of the host or of the container, whichever has fewer, or None if both are unknown."""
    limits = []
    with suppress(OSError, ValueError):
        limits.append(1024 * _number(MEMINFO, "MemAvailable:"))
    with suppress(OSError, ValueError):  # the limit may be "max"
        used = sum(_number(CGROUP / "memory.stat", name) for name in ("anon", "shmem"))  # cached files can be dropped
        limits.append(int((CGROUP / "memory.max").read_text()) - used)
    return min(limits, default=None)


def _number(path: Path, name: str) -> int:
    """Read the number in the line that starts with `name`. Raises ValueError if there is no such line."""
    (number,) = re.findall(rf"^{name}\s+(\d+)", path.read_text(), re.MULTILINE)
    return int(number)


def check_memory(scheduled: ScheduledPlan, device: torch.device) -> None:
    """Check the free memory of `device`, which runs the plan's kernels, if it is a GPU.

    Raises ModelError (RX0425) if the plan needs more.
    """
    if device.type != "cuda":
        return
    schedule = scheduled.schedule
    parameters = scheduled.parameters.parameters
    hosts = scheduled.worker_hosts
    needed = count_memory(scheduled.manifest, parameters, schedule.workers, schedule.rank, hosts).total
    if hosts and scheduled.host_slices is None:
        sizes = sorted(sum(parameters[p].bytes for p in bucket.parameters) for bucket in host_buckets(scheduled))
        needed += sum(sizes[-2:])  # two buckets of the host mean are in flight
    require_free_memory(needed, device)


def require_free_memory(needed: int, device: torch.device) -> None:
    free, _ = torch.cuda.mem_get_info(device)
    free += torch.cuda.memory_reserved(device) - torch.cuda.memory_allocated(device)
    if needed > free:
        raise ModelError(
            "RX0425",
            f"the plan needs {format_bytes(needed)} on {device} beside the model, and {format_bytes(free)} are free",
            "divide the plan's state among the GPUs of each host, with FSDP2 and `relaxc run --shards host`. Or "
            "keep this memory on the CPU (offload=True, `relaxc run --offload`), or take a spec that stores less: "
            "`relaxc explain` shows the bytes of each parameter",
        )
