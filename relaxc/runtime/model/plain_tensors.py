"""Finds the memory that underlies a tensor subclass, such as a DTensor or a quantized weight of torchao."""

from __future__ import annotations

import torch


def is_plain(tensor: torch.Tensor) -> bool:
    """Return whether the tensor's own memory holds its elements, so that they can be read as bytes."""
    return tensor.layout == torch.strided and type(tensor).__torch_dispatch__ is torch.Tensor.__torch_dispatch__


def plain_parts(tensor: torch.Tensor) -> list[torch.Tensor]:
    """Return the plain tensors that hold the values of `tensor`. A write to them changes `tensor`."""
    if is_plain(tensor):
        return [tensor.data]
    if tensor.layout != torch.strided:
        return [tensor._values() if tensor.is_sparse else tensor.values()]  # noqa: SLF001 - values() needs coalesce()
    names = tensor.__tensor_flatten__()[0] if hasattr(tensor, "__tensor_flatten__") else sorted(vars(tensor))
    inner = [value for name in names if isinstance(value := getattr(tensor, name), torch.Tensor)]
    # A subclass without inner tensors only observes the operations on its own memory.
    return [part for value in inner for part in plain_parts(value)] if inner else [tensor.data]


def change_mark(tensor: torch.Tensor | None) -> tuple[int, int] | None:
    """Return a value that changes when the tensor is replaced, or changed in place. It keeps no memory alive."""
    return None if tensor is None else (id(tensor), tensor._version)  # noqa: SLF001 - there is no public name
