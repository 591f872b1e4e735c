"""The codec `fitted` in torch. It counts the bits of a message element by element, and writes no message."""

import math

import torch
from references.harness.codes import f32
from torch import Tensor

BLOCK = 4096


def fitted(x: Tensor, bits: float) -> Tensor:
    """Return `x` after encoding and decoding. Its elements must be normal numbers of f32, or 0."""
    return torch.cat([_block(part, bits) for part in f32(x).flatten().split(BLOCK)]).reshape(x.shape)


def _key(magnitude: Tensor) -> Tensor:
    """Return 64 times the exponent, plus the first 6 bits of the fraction."""
    fraction, exponent = torch.frexp(magnitude)
    return torch.where(magnitude > 0, 64 * (exponent + 126) + (128 * fraction).floor() - 64, 0).long()


def _magnitude(key: Tensor) -> Tensor:
    return (1 + (key % 64).double() / 64) * 2.0 ** (key // 64 - 127).double()


def _in_thresholds(steps: list[float], threshold: Tensor) -> Tensor:
    return f32(f32(torch.tensor(steps, dtype=torch.float64) / 0.6) * _magnitude(threshold))


def _classes(keys: Tensor, threshold: Tensor) -> tuple[Tensor, Tensor]:
    """Return the class of each key, and its distance from the start of the octaves."""
    starts = _key(_in_thresholds([0.6, 1.6, 2.6, 3.6, 4.6], threshold))
    beyond = keys - starts[4]
    return torch.where(beyond < 0, (keys[:, None] >= starts).sum(1), 5 + beyond // 64), beyond


def _extra_bits(classes: Tensor) -> Tensor:
    return torch.where(classes >= 5, (classes - 3).clamp(max=5), 0)


def _size(keys: Tensor, highest: Tensor, threshold: Tensor) -> int:
    classes, largest = _classes(keys, threshold)[0], _classes(highest[None], threshold)[0]
    sent = classes[classes > 0]
    listed = min(len(sent), len(keys) - len(sent))
    positions = min(listed * (low + 1) + (len(keys) - listed) // 2**low for low in range(14))
    return positions + int((1 + sent.minimum(largest - 1) + _extra_bits(sent)).sum())


def _block(x: Tensor, bits: float) -> Tensor:
    raised = torch.arange(len(x)) % 2
    keys, highest = _key(x.abs()) + raised, _key(x.abs().max()) + 1
    room, threshold = 64 * math.ceil(bits * len(x) / 64), highest + 1
    for power in reversed(range(11)):
        smaller = threshold - 2**power
        if smaller > max(highest - 24 * 64 + 1, 127) and _size(keys, highest, smaller) <= room:
            threshold = smaller
    classes, beyond = _classes(keys, threshold)
    width = 64 // 2 ** _extra_bits(classes)
    magnitudes = torch.where(classes >= 5, _magnitude(keys - beyond % width + width // 2 - raised), 0)
    unit = _magnitude(threshold // 64 * 64) / 1024
    for c in (1, 2):
        magnitudes[classes == c] = (17 / 16 * _magnitude(keys[classes == c]) / unit).mean().floor() * unit
    magnitudes[classes == 3], magnitudes[classes == 4] = _in_thresholds([3.05, 4.05], threshold)
    return magnitudes * x.sign()
