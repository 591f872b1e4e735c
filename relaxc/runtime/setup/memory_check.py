"""Checks that the model's device has room for the plan's buffers, before any buffer is allocated."""

from __future__ import annotations

import torch

from relaxc.errors import ModelError
from relaxc.runtime.attach_results import ScheduledPlan
from relaxc.runtime.setup.host_memory import available_bytes
from relaxc.runtime.setup.hosts import host_buckets
from relaxc.schedule.memory_use import count_memory
from relaxc.units import format_bytes


def check_memory(scheduled: ScheduledPlan, device: torch.device) -> None:
    """Check the free memory of `device`, which runs the plan's kernels, if it is a GPU.

    Raises ModelError (RX0425) if the plan needs more.
    """
    if device.type == "cuda":
        schedule, parameters, hosts = scheduled.schedule, scheduled.parameters.parameters, scheduled.worker_hosts
        use = count_memory(scheduled.manifest, parameters, schedule.workers, schedule.rank, hosts)
        of_host_mean = [sum(parameters[p].bytes for p in b.parameters) for b in host_buckets(scheduled) if hosts]
        require_free_memory(use.total + sum(sorted(of_host_mean)[-2:]), device)  # two buckets are in flight


def require_free_memory(needed: int, device: torch.device) -> None:
    free, _ = torch.cuda.mem_get_info(device)
    free += torch.cuda.memory_reserved(device) - torch.cuda.memory_allocated(device)
    if needed > free:
        raise memory_error(needed, free, device)


def spare_memory(device: torch.device, processes: int) -> int | None:
    """Return the bytes that stay free at the peak of a step, for one of the `processes` of this host."""
    if device.type != "cuda":
        return None if (available := available_bytes()) is None else available // processes
    free, _ = torch.cuda.mem_get_info(device)
    return free + torch.cuda.memory_reserved(device) - torch.cuda.max_memory_allocated(device)


def memory_error(needed: int, free: int, device: torch.device) -> ModelError:
    return ModelError(
        "RX0425",
        f"the plan needs {format_bytes(needed)} on {device} beside the model, and {format_bytes(free)} are free",
        "keep this memory on the host (offload=True, `relaxc run --offload`), or take a spec that stores less: `relaxc "
        "explain` shows the bytes of each parameter",
    )
