"""Codecs as functions of PyTorch tensors, which the generated kernels are compared with.

The encoding functions return the fields of an encoded message, and the decoding functions take them.
"""

from collections.abc import Callable, Sequence

import torch
from torch import Tensor

Formula = Callable[..., tuple[Tensor, ...]]
BLOCK, SIGN_BLOCK = 512, 2048
PART = 0.01
"""The fraction of elements that topk sends."""


def minmax_encode(x: Tensor) -> tuple[Tensor, ...]:
    rows = x.view(-1, BLOCK)
    low, high = rows.amin(1, keepdim=True), rows.amax(1, keepdim=True)
    scale = (high - low) / 255
    return low, scale, ((rows - low) / scale).round().clamp(0, 255).to(torch.uint8)


def minmax_decode(low: Tensor, scale: Tensor, level: Tensor) -> tuple[Tensor, ...]:
    return ((low + level.to(torch.float32) * scale).view(-1),)


def minmax_with_residual(x: Tensor, residual: Tensor) -> tuple[Tensor, ...]:
    value = x + residual
    encoded = minmax_encode(value)
    return (*encoded, value - minmax_decode(*encoded)[0])


def minmax_average(*fields: Tensor) -> tuple[Tensor, ...]:
    """Decode several messages, whose fields follow each other, and encode their mean."""
    terms = [minmax_decode(*fields[k : k + 3])[0] for k in range(0, len(fields), 3)]
    total = terms[0]
    for term in terms[1:]:
        total = total + term
    return minmax_encode(total * (1 / len(terms)))


def signs_with_residual(x: Tensor, residual: Tensor) -> tuple[Tensor, ...]:
    """Encode scales and signs, and compute the new residual."""
    value = x + residual
    rows = value.view(-1, SIGN_BLOCK)
    scale = rows.abs().mean(1, keepdim=True)
    positive = rows >= 0
    return scale, pack_bits(positive), value - torch.where(positive, scale, -scale).view(-1)


def pack_bits(bit: Tensor) -> Tensor:
    """Pack eight bits into a byte, one of each eighth of a block."""
    planes = bit.to(torch.uint8).view(-1, 8, bit.shape[1] // 8)
    encoded = planes[:, 0]
    for k in range(1, 8):
        encoded = encoded | planes[:, k] << k
    return encoded


def unpack_bits(encoded: Tensor) -> Tensor:
    return torch.stack([encoded >> k & 1 for k in range(8)], 1).view(encoded.shape[0], -1)


def sign_encode(x: Tensor) -> tuple[Tensor, ...]:
    rows = x.view(-1, SIGN_BLOCK)
    return rows.abs().mean(1, keepdim=True), pack_bits(rows >= 0)


def sign_decode(scale: Tensor, encoded: Tensor) -> tuple[Tensor, ...]:
    return (torch.where(unpack_bits(encoded) == 1, scale, -scale).view(-1),)


def cast(kind: torch.dtype) -> Formula:
    return lambda x: (x.to(kind),)


def top(x: Tensor) -> tuple[Tensor, ...]:
    indices = x.abs().topk(round(PART * x.numel()), sorted=False).indices
    return indices, x[indices]


def compiled(formula: Formula, arguments: Sequence[Tensor], results: Sequence[Tensor]) -> Callable[[], None]:
    """Compile the formula, which then writes to `results`. Errors of the compiler or the first run pass through."""

    def write(inputs: Sequence[Tensor], outputs: Sequence[Tensor]) -> None:
        for target, value in zip(outputs, formula(*inputs), strict=True):
            target.copy_(value)

    torch.compiler.reset()  # it takes all formulas for one function, and stops compiling it after a few
    fast = torch.compile(write, dynamic=False, fullgraph=True)
    fast(arguments, results)
    return lambda: fast(arguments, results)
