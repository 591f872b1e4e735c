"""Chooses how exchanges travel: over NCCL from GPU to GPU, or over Gloo.

NCCL is used if the user's own process group uses it and no exchange has a decode check. NCCL requires that all workers
issue the same messages in the same order. Asynchronous exchanges therefore always use Gloo, and so do the small
messages about which parameters had a gradient, which the CPU reads.
"""

from __future__ import annotations

import time
from dataclasses import dataclass
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch._C._distributed_c10d import PrefixStore, Store  # not exported to type checkers

from relaxc.build import native
from relaxc.manifest import ExchangePlan, Manifest
from relaxc.runtime.comm.process_groups import BACKEND_TIMEOUT_FACTOR, ProcessGroups, connection_lost

POLL_INTERVAL = 0.002
"""Seconds."""


@dataclass(frozen=True)
class Channels:
    """The C++ runtime's channels: one for the gradient exchange, and one for the synchronous exchanges of programs."""

    gradients: native.Channel
    programs: native.Channel


def gloo_channels(groups: ProcessGroups, pipeline_depth: int) -> Channels:
    return Channels(
        native.Channel(groups.gradients, more_groups=groups.more_gradients, pipeline_depth=pipeline_depth),
        native.Channel(groups.programs, more_groups=groups.more_programs, pipeline_depth=pipeline_depth),
    )


def uses_nccl(manifest: Manifest, users_group: dist.ProcessGroup | None, device: torch.device) -> bool:
    """Whether the plan's exchanges go over NCCL. `users_group` is the group that the user has passed to attach."""
    exchanges = [*_gradient_exchanges(manifest), *_program_exchanges(manifest)]
    if not exchanges or any(map(_has_decode_check, exchanges)):
        return False
    return _has_nccl(users_group, device)


def _has_nccl(users_group: dist.ProcessGroup | None, device: torch.device) -> bool:
    return device.type == "cuda" and dist.is_nccl_available() and _backend_name(users_group, device) == "nccl"


def _gradient_exchanges(manifest: Manifest) -> list[ExchangePlan]:
    return [body.gradient.exchange for body in manifest.bodies if body.gradient is not None]


def _program_exchanges(manifest: Manifest) -> list[ExchangePlan]:
    """The synchronous exchanges of all programs."""
    programs = [body.program for body in manifest.bodies if body.program is not None]
    return [t.exchange for p in programs for t in p.transfers if not t.asynchronous]


def _has_decode_check(exchange: ExchangePlan) -> bool:
    """Blocks that fail the check are sent again. The CPU would have to read the result before it issues messages."""
    return exchange.codec is not None and exchange.codec.has_decode_check


def _backend_name(group: dist.ProcessGroup | None, device: torch.device) -> str:
    group = group if group is not None else dist.group.WORLD
    assert group is not None
    try:
        return str(group._get_backend(device).name()).lower()  # noqa: SLF001 - get_backend ignores the device
    except RuntimeError:
        return ""


def nccl_channels(manifest: Manifest, groups: ProcessGroups, device: torch.device) -> Channels:
    """Connect all workers over NCCL, and return the channels. Collective.

    Raises ExchangeError RX0602 if a worker fails meanwhile.
    """
    gradients, programs = _gradient_exchanges(manifest), _program_exchanges(manifest)
    try:
        return Channels(
            _channel("exchange", groups.gradients, bool(gradients), groups, device),
            _channel("programs", groups.programs, bool(programs), groups, device),
        )
    except RuntimeError as error:
        raise connection_lost(groups.rank, error) from error


def _channel(
    name: str, gloo: dist.ProcessGroup | None, is_used: bool, groups: ProcessGroups,
    device: torch.device,
) -> native.Channel:  # fmt: skip
    """A channel over the Gloo group `gloo` and, if it has synchronous exchanges, over a new NCCL group."""
    if gloo is None:
        return native.Channel()
    if not is_used:
        return native.Channel(gloo)
    store, limit = PrefixStore(f"nccl/{name}", groups.store), BACKEND_TIMEOUT_FACTOR * groups.timeout
    nccl = _make_nccl_group(store, groups.rank, groups.workers, limit)
    ones = torch.ones(1, device=device)  # NCCL connects in the first collective call
    with groups.detector.waiting():
        _wait(nccl.allreduce([ones]), groups)
    if ones.item() != groups.workers:
        raise RuntimeError(f"a sum of ones over {groups.workers} workers is {ones.item():g}")
    return native.Channel(gloo, nccl, groups.timeout.total_seconds())


def _wait(work: Any, groups: ProcessGroups) -> None:
    """Wait for a collective call on the CPU. `work.wait()` alone would only end with the watchdog's timeout."""
    limit = groups.timeout
    end = time.monotonic() + limit.total_seconds()
    while not work.is_completed():
        if time.monotonic() > end:
            raise RuntimeError(f"no sum over all workers within {limit.total_seconds():g} s")
        groups.store.check(["nccl"])  # the store of a view raises an exception when the view has ended
        time.sleep(POLL_INTERVAL)
    work.wait()


def _make_nccl_group(store: Store, rank: int, workers: int, limit: timedelta) -> dist.ProcessGroup:
    """An NCCL group. After `limit` NCCL's watchdog ends the process."""
    options = dist.ProcessGroupNCCL.Options(is_high_priority_stream=True)
    options._timeout = limit  # noqa: SLF001 - as new_group does
    group = dist.ProcessGroup(store, rank, workers)
    backend = dist.ProcessGroupNCCL(store, rank, workers, options)
    group._register_backend(torch.device("cuda"), dist.ProcessGroup.BackendType.NCCL, backend)  # noqa: SLF001 - as new_group
    return group
