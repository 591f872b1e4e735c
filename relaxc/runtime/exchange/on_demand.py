"""Allocates and releases the memory of tensors that are used only at times, as FSDP does for gathered weights.

Such a tensor covers its whole storage, and only the storage is resized. So its views, and the kernel calls that are
bound to it, stay valid. runtime/kernels/on_demand.h is the C++ counterpart.
"""

from __future__ import annotations

import torch


def allocates_on_demand(device: torch.device) -> bool:
    """Return whether buffers and messages on this device release their memory between uses.

    On an accelerator the memory returns to torch's caching allocator, where activations can take it. The host has no
    such allocator, so there each use would cost page faults.
    """
    return device.type != "cpu"


def is_allocated(tensor: torch.Tensor) -> bool:
    return tensor.untyped_storage().nbytes() >= tensor.nbytes


def allocate(tensor: torch.Tensor) -> None:
    """Allocate uninitialized memory for a tensor, unless it has memory already."""
    if not is_allocated(tensor):
        tensor.untyped_storage().resize_(tensor.nbytes)


def release(tensor: torch.Tensor) -> torch.Tensor:
    """Free the memory of a tensor, and return the tensor. The current stream must be ordered after all its uses."""
    if tensor.is_cuda and tensor.numel() and is_allocated(tensor):
        tensor.record_stream(torch.cuda.current_stream(tensor.device))  # another stream may have allocated it
    tensor.untyped_storage().resize_(0)
    return tensor


def move_to_host(tensor: torch.Tensor) -> None:
    """Let a tensor keep its values in host memory. Its earlier views lose their memory."""
    values = tensor.to("cpu", copy=True)
    release(tensor).data = values
