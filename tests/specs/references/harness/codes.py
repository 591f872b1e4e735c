"""The codecs of the papers in torch: each function returns a tensor after encoding and decoding. Scales are sent in
f32."""

from collections.abc import Callable

import torch
from torch import Tensor

Code = Callable[[Tensor], Tensor]


def f32(x: Tensor) -> Tensor:
    return x.float().double()


def in_blocks(code: Callable[[Tensor, Tensor], Tensor], size: int, x: Tensor, u: Tensor) -> Tensor:
    """Apply `code` to each `size` elements of `x` and of `u`. The last block is shorter."""
    parts = zip(x.reshape(-1).split(size), u.split(size), strict=True)
    return torch.cat([code(part, drawn) for part, drawn in parts]).reshape(x.shape)


def nothing_drawn(x: Tensor) -> Tensor:
    return x.reshape(-1)


def cast(significant: int, least: float, x: Tensor) -> Tensor:
    """Round to so many significant bits, ties to even, and no finer than `least`. The cast of torch rounds f64
    twice."""
    _fraction, exponent = torch.frexp(x)
    unit = torch.exp2((exponent - significant).double()).clamp(min=least)
    return (x / unit).round() * unit


def minmax(bits: int, x: Tensor) -> Tensor:
    """2^bits levels between the smallest and the largest of each 512 elements."""

    def code(part: Tensor, _: Tensor) -> Tensor:
        low = f32(part.min())
        unit = f32((part.max() - low) / (2**bits - 1))
        level = ((part - low) / unit).round().clamp(0, 2**bits - 1) if unit else 0 * part
        return low + level * unit

    return in_blocks(code, 512, x, nothing_drawn(x))


def nearest_of(magnitudes: Tensor, x: Tensor) -> Tensor:
    """Give each element the nearest of some ascending magnitudes, with its sign. Ties go to the even index."""
    halfway = (magnitudes[1:] + magnitudes[:-1]) / 2
    below, above = (torch.bucketize(x.abs(), halfway, right=right) for right in (False, True))
    return x.sign() * magnitudes[torch.where(below % 2 == 0, below, above)]


def quadratic(x: Tensor, bits: int = 4) -> Tensor:
    """The nearest of 0, 2, 6, ..., 56 times a unit in bf16, with which 56 is the largest of each 32 elements. With 3
    bits, the levels end at 12. Ties go to the larger magnitude."""
    levels = torch.tensor([0, 2, 6, 12, 20, 30, 42, 56][: 2 ** (bits - 1)], dtype=x.dtype)

    def code(part: Tensor, _: Tensor) -> Tensor:
        magnitudes = levels * cast(8, 2.0**-133, part.abs().max() / levels[-1])
        halfway = (magnitudes[1:] + magnitudes[:-1]) / 2
        return part.sign() * magnitudes[torch.bucketize(part.abs(), halfway, right=True)]

    return in_blocks(code, 32, x, nothing_drawn(x))


def fp8(x: Tensor) -> Tensor:
    """E4M3, which has 4 significant bits, after the largest magnitude of each 512 elements is scaled to 448."""

    def code(part: Tensor, _: Tensor) -> Tensor:
        unit = f32(part.abs().max() / 448)
        return unit * cast(4, 2.0**-9, part / unit) if unit else 0 * part

    return in_blocks(code, 512, x, nothing_drawn(x))


def mxfp4(x: Tensor) -> Tensor:
    """E2M1 times a power of two for each 32 elements (OCP Microscaling Formats 1.0, section 6.3)."""
    e2m1 = torch.tensor([0, 0.5, 1, 1.5, 2, 3, 4, 6], dtype=x.dtype)

    def code(part: Tensor, _: Tensor) -> Tensor:
        exponent = (part.abs().max().double().log2().floor() - 2).clamp(-127, 127)
        return nearest_of(e2m1 * 2.0 ** float(exponent), part)

    return in_blocks(code, 32, x, nothing_drawn(x))


def scaled_signs(x: Tensor) -> Tensor:
    """Signs times the mean magnitude of each 2048 elements."""

    def code(part: Tensor, _: Tensor) -> Tensor:
        return f32(part.abs().mean()) * signs(part)

    return in_blocks(code, 2048, x, nothing_drawn(x))


def two_means(x: Tensor, block: int = 512) -> Tensor:
    """Signs times one of two magnitudes: the mean of the magnitudes above the mean magnitude, or of the others, in
    bf16."""

    def code(part: Tensor, _: Tensor) -> Tensor:
        size = part.abs()
        large = size > size.mean()
        halves = [cast(8, 2.0**-133, half.mean()) if len(half) else 0 for half in (size[~large], size[large])]
        return torch.where(large, halves[1], halves[0]) * signs(part)

    return in_blocks(code, block, x, nothing_drawn(x))


def signs(x: Tensor) -> Tensor:
    """The sign of each element, and plus for 0."""
    return torch.where(x >= 0, 1.0, -1.0).double()


def qsgd(bits: int, x: Tensor, u: Tensor) -> Tensor:
    """Levels of the norm of each 512 elements, with stochastic rounding."""
    top = 2 ** (bits - 1) - 1

    def code(part: Tensor, drawn: Tensor) -> Tensor:
        size = f32(part.norm())
        if size == 0:
            return 0 * part
        return size * (part / size * top + drawn).floor().clamp(-top - 1, top) / top

    return in_blocks(code, 512, x, u)


def ternary(x: Tensor, u: Tensor, clip: float = 2.5) -> Tensor:
    """-1, 0 or 1 times the largest magnitude, after clipping at `clip` root mean squares."""
    limit = float(clip * x.square().mean().sqrt())
    near = x.clamp(-limit, limit)
    top = f32(near.abs().max())
    return top * (near / top + u.reshape(x.shape)).floor().clamp(-2, 1) if top else 0 * x


def natural(x: Tensor, u: Tensor) -> Tensor:
    """The power of two below or above, chosen at random so that the mean is right."""
    fraction, exponent = torch.frexp(x.abs())  # fraction in [1/2, 1)
    up = (2 * fraction + u.reshape(x.shape)).floor() >= 2
    return torch.where(x == 0, 0.0, x.sign() * torch.exp2((exponent - 1 + up).double()))
