"""Finds the local size, the number of workers on each node, and writes it into the manifest.

A spec may leave it open: `hierarchy` without `inner`. All later steps read it from the manifest. The ranks
of a node follow one another, as torchrun numbers them.
"""

from __future__ import annotations

import os

import torch.distributed as dist

from relaxc.errors import ExchangeError
from relaxc.manifest import Manifest
from relaxc.protocol.collectives.routes import route_of
from relaxc.schedule.nodes import manifest_with_local_size

LOCAL_SIZE, LOCAL_RANK = "LOCAL_WORLD_SIZE", "LOCAL_RANK"
"""Variables that torchrun sets."""


def resolve_nodes(manifest: Manifest, rank: int, workers: int, group: dist.ProcessGroup | None = None) -> Manifest:
    """Return `manifest` with the local size written in wherever it is open. `group` is None for all processes.

    Raises ExchangeError (RX0630) if `workers` is not a multiple of the local size.
    """
    if _is_open(manifest):
        manifest = manifest_with_local_size(manifest, _local_size(rank, workers, group))
    for exchange in (exchange for body in manifest.bodies for exchange in body.exchanges):
        reason = route_of(exchange.route).unsupported_size(workers) if exchange.route else None
        if reason is not None:
            raise ExchangeError(
                "RX0630", reason, "start equally many workers on each node, or write hierarchy(inner = n)"
            )
    return manifest


def local_size_warnings(manifest: Manifest) -> list[str]:
    """`manifest` is the compiled one, in which the local size may be open."""
    if not _is_open(manifest) or LOCAL_SIZE in os.environ:
        return []
    return [f"{LOCAL_SIZE} is not set, so each worker counts as a node: use torchrun, or write hierarchy(inner = n)"]


def _local_size(rank: int, workers: int, group: dist.ProcessGroup | None) -> int:
    if LOCAL_SIZE not in os.environ:  # another launcher may set LOCAL_RANK alone
        return 1
    text = os.environ[LOCAL_SIZE]
    if not text.isdigit() or int(text) < 1:
        raise ExchangeError("RX0630", f"{LOCAL_SIZE} is {text!r}", "set it to the number of workers on this node")
    size = int(text)
    if group is not None:  # LOCAL_WORLD_SIZE also counts processes outside of the group
        nodes = [member // size for member in dist.get_process_group_ranks(group)]
        return nodes.count(nodes[0]) if nodes == sorted(nodes) else 1
    local_rank = os.environ.get(LOCAL_RANK, str(rank % size))
    if workers % size == 0 and local_rank != str(rank % size):
        raise ExchangeError(
            "RX0630", f"rank {rank} has local rank {local_rank}, where hierarchy expects {rank % size}",
            f"number the workers node by node, {size} on each, or write hierarchy(inner = n)",
        )  # fmt: skip
    return size


def _is_open(manifest: Manifest) -> bool:
    return manifest_with_local_size(manifest, 1) != manifest
