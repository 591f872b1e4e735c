"""Describes DDP's broadcast of a model's buffers, which precedes each forward pass and which no plan compresses."""

from collections.abc import Iterable

import torch

from relaxc.base.units import format_bytes


def bytes_of(buffers: Iterable[torch.Tensor]) -> int:
    return sum(buffer.nbytes for buffer in buffers)


def broadcast_advice(size: float) -> str:
    """Return the sentences that name the `size` of the buffers, and the argument that ends their broadcast."""
    return (
        f"DDP broadcasts {format_bytes(size)} of buffers before each forward pass, and no plan compresses them. "
        "If they are constant, as masks are, pass forward_sync_buffers=False to DDP, "
        "or ddp_broadcast_buffers=False to Trainer"
    )
