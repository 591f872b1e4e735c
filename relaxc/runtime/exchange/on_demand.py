"""Tensors that have memory only while they are in use, as FSDP's gathered weights do.

Such a tensor covers its whole storage, and only the storage is resized. So its views stay valid, and calls stay bound
to it. runtime/kernels/on_demand.h has the same functions.
"""

from __future__ import annotations

import torch


def allocates_on_demand(device: torch.device) -> bool:
    """Whether buffers and messages on this device give up their memory between uses.

    On an accelerator the memory returns to torch's caching allocator, where activations can take it. The host has no
    such allocator, so there each use would cost page faults.
    """
    return device.type != "cpu"


def is_allocated(tensor: torch.Tensor) -> bool:
    return tensor.untyped_storage().nbytes() >= tensor.nbytes


def allocate(tensor: torch.Tensor) -> None:
    """Give a tensor memory with undefined values, unless it has memory."""
    if not is_allocated(tensor):
        tensor.untyped_storage().resize_(tensor.nbytes)


def release(tensor: torch.Tensor) -> torch.Tensor:
    """Take the memory of a tensor, and return the tensor. The current stream must follow all its uses."""
    if tensor.is_cuda and tensor.numel() and is_allocated(tensor):
        tensor.record_stream(torch.cuda.current_stream(tensor.device))  # another stream may have allocated it
    tensor.untyped_storage().resize_(0)
    return tensor
