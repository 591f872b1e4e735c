"""Codecs as functions of PyTorch tensors, which the generated kernels are compared with.

The encoding functions return the fields of an encoded message, and the decoding functions take them.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import torch
from torch import Tensor

Formula = Callable[..., tuple[Tensor, ...]]
BLOCK, SIGN_BLOCK = 512, 2048
PART = 0.01
"""The share of elements that topk sends."""


def pack_halves(level: Tensor) -> Tensor:
    """Pack two levels of four bits into a byte: one of the first half of a block and one of the second."""
    half = BLOCK // 2
    return level[:, :half] | level[:, half:] << 4


def unpack_halves(encoded: Tensor) -> Tensor:
    return torch.cat([encoded & 15, encoded >> 4], 1)


def minmax_encode(bits: int) -> Formula:
    def formula(x: Tensor) -> tuple[Tensor, ...]:
        rows, most = x.view(-1, BLOCK), 2**bits - 1
        low, high = rows.amin(1, keepdim=True), rows.amax(1, keepdim=True)
        scale = (high - low) / most
        level = ((rows - low) / scale).round().clamp(0, most).to(torch.uint8)
        return low, scale, pack_halves(level) if bits == 4 else level

    return formula


def minmax_decode(bits: int) -> Formula:
    def formula(low: Tensor, scale: Tensor, encoded: Tensor) -> tuple[Tensor, ...]:
        level = unpack_halves(encoded) if bits == 4 else encoded
        return ((low + level.to(torch.float32) * scale).view(-1),)

    return formula


def minmax_with_residual(x: Tensor, residual: Tensor) -> tuple[Tensor, ...]:
    value = x + residual
    encoded = minmax_encode(8)(value)
    return (*encoded, value - minmax_decode(8)(*encoded)[0])


def minmax_combine(*fields: Tensor) -> tuple[Tensor, ...]:
    """Decode several messages, whose fields follow each other, and encode their mean."""
    terms = [minmax_decode(8)(*fields[k : k + 3])[0] for k in range(0, len(fields), 3)]
    total = terms[0]
    for term in terms[1:]:
        total = total + term
    return minmax_encode(8)(total * (1 / len(terms)))


def absmax_encode(bits: int) -> Formula:
    def formula(x: Tensor) -> tuple[Tensor, ...]:
        rows, most = x.view(-1, BLOCK), 2 ** (bits - 1) - 1
        scale = rows.abs().amax(1, keepdim=True) / most
        level = (rows / scale).round().clamp(-most - 1, most).to(torch.int8)
        return scale, pack_halves((level & 15).to(torch.uint8)) if bits == 4 else level

    return formula


def absmax_decode(bits: int) -> Formula:
    def formula(scale: Tensor, encoded: Tensor) -> tuple[Tensor, ...]:
        level = (unpack_halves(encoded) ^ 8).to(torch.int8) - 8 if bits == 4 else encoded
        return ((level.to(torch.float32) * scale).view(-1),)

    return formula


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


def plain_signs(x: Tensor) -> tuple[Tensor, ...]:
    return (pack_bits(x.view(-1, BLOCK) >= 0),)


def plain_signs_decode(encoded: Tensor) -> tuple[Tensor, ...]:
    return ((unpack_bits(encoded).to(torch.float32) * 2 - 1).view(-1),)


def qsgd_encode(x: Tensor) -> tuple[Tensor, ...]:
    rows = x.view(-1, BLOCK)
    size = rows.norm(dim=1, keepdim=True)
    level = torch.floor(rows / size * 7 + torch.rand_like(rows)).to(torch.int8)
    return size, pack_halves((level & 15).to(torch.uint8))


def qsgd_decode(size: Tensor, encoded: Tensor) -> tuple[Tensor, ...]:
    level = (unpack_halves(encoded) ^ 8).to(torch.int8) - 8
    return ((level.to(torch.float32) * size / 7).view(-1),)


def ternary_encode(x: Tensor) -> tuple[Tensor, ...]:
    """Encode a whole tensor with one scale, and pack four levels into a byte."""
    bound = 2.5 * x.square().mean().sqrt()
    clipped = torch.maximum(torch.minimum(x, bound), -bound)
    top = clipped.abs().amax()
    level = (torch.floor(clipped / top + torch.rand_like(x)).to(torch.int8) & 3).to(torch.uint8).view(4, -1)
    return top, level[0] | level[1] << 2 | level[2] << 4 | level[3] << 6


def ternary_decode(top: Tensor, encoded: Tensor) -> tuple[Tensor, ...]:
    level = torch.stack([encoded >> 2 * k & 3 for k in range(4)])
    return ((((level ^ 2).to(torch.int8) - 2).to(torch.float32) * top).view(-1),)


def natural_encode(x: Tensor) -> tuple[Tensor, ...]:
    size = x.abs().clamp(2.0**-126, 2.0**127)
    low = torch.floor(torch.log2(size))
    exponent = low + torch.floor(size * torch.exp2(-low) + torch.rand_like(x)) - 1
    return pack_bits((x < 0).view(-1, BLOCK)), (exponent + 127).clamp(0, 254).to(torch.uint8)


def natural_decode(negative: Tensor, exponent: Tensor) -> tuple[Tensor, ...]:
    size = torch.exp2(exponent.to(torch.float32) - 127)
    return (torch.where(unpack_bits(negative).view(-1) == 1, -size, size),)


def bagua_encode(x: Tensor) -> tuple[Tensor, ...]:
    low, high = x.amin(), x.amax()
    scale = 255 / (high - low + 1e-7)
    upper = torch.round(high * scale)
    level = torch.minimum(torch.round(x * scale), upper) - (upper - 255)
    return low, high, level.to(torch.uint8)


def bagua_decode(low: Tensor, high: Tensor, level: Tensor) -> tuple[Tensor, ...]:
    scale = 255 / (high - low + 1e-7)
    return ((level.to(torch.float32) + torch.round(high * scale) - 255) / scale,)


def random_elements(x: Tensor) -> tuple[Tensor, ...]:
    """Send one random element of each hundred, and its index."""
    rows = x.view(-1, 100)
    indices = torch.randint(0, 100, (rows.shape[0], 1))
    return rows.gather(1, indices), indices


def random_elements_decode(value: Tensor, indices: Tensor) -> tuple[Tensor, ...]:
    return (torch.zeros(value.shape[0], 100).scatter(1, indices, value).view(-1),)


SIDE, LARGEST = 64, 32


def cosines() -> Tensor:
    """The matrix of the orthonormal DCT-II."""
    k, n = torch.arange(SIDE).view(-1, 1), torch.arange(SIDE)
    matrix = torch.cos(torch.pi * (n + 0.5) * k / SIDE) * (2 / SIDE) ** 0.5
    matrix[0] /= 2**0.5
    return matrix


COSINES = cosines()


def dct_encode(x: Tensor) -> tuple[Tensor, ...]:
    frequencies = (COSINES @ x.view(-1, SIDE, SIDE) @ COSINES.T).view(-1, SIDE * SIDE)
    indices = frequencies.abs().topk(LARGEST, dim=1, sorted=False).indices
    return frequencies.gather(1, indices), indices


def dct_decode(largest: Tensor, indices: Tensor) -> tuple[Tensor, ...]:
    frequencies = torch.zeros(largest.shape[0], SIDE * SIDE).scatter(1, indices, largest).view(-1, SIDE, SIDE)
    return ((COSINES.T @ frequencies @ COSINES).view(-1),)


def modulo_encode(x: Tensor) -> tuple[Tensor, ...]:
    """Encode without the check that the codec of relaxc has for each block."""
    level = torch.floor(x / 0.001 + torch.rand_like(x))
    return (torch.remainder(level, 256).to(torch.uint8),)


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
