"""Estimates the seconds that a card needs for an operator of torch, or for a generated kernel."""

import math
from collections.abc import Sequence
from typing import NamedTuple

from benchmarks.gpu.recording import Kernel
from benchmarks.gpu.replay import rates

ONLY_WRITE = ("copy_", "fill_", "zero_")
"""The operators that change a tensor in place without reading it."""


class Operand(NamedTuple):
    is_changed: bool
    bytes: int
    shape: list[int]

    @staticmethod
    def parse(text: str) -> Operand:
        size, shape = text[1:].split(":")
        return Operand(text[0] == "m", int(size), [int(each) for each in shape.split("x") if each])


def operator_seconds(name: str, tensors: Sequence[str], card: rates.Card, share: float = 1.0) -> float:
    """Return the time for the arithmetic or the memory traffic of `share` of the elements, whichever is longer."""
    operands = list(map(Operand.parse, tensors))
    passes_if_changed = 1 if any(word in name for word in ONLY_WRITE) else 2
    traffic = sum(each.bytes * (passes_if_changed if each.is_changed else 1) for each in operands)
    function = name.removeprefix("aten::").partition(".")[0].removesuffix("_")
    arithmetic = arithmetic_seconds(function, [each.shape for each in operands], card)
    return rates.SMALLEST_KERNEL + share * max(arithmetic, traffic / card.memory)


def arithmetic_seconds(name: str, shapes: Sequence[list[int]], card: rates.Card) -> float:
    if name in ("mm", "bmm", "addmm", "baddbmm"):
        left, right = shapes[1:3] if "add" in name else shapes[:2]
        return 2 * math.prod(left) * right[-1] / card.flops
    if not name.startswith(("linalg_qr", "linalg_cholesky", "linalg_solve")):
        return 0.0
    *batch, rows, columns = shapes[1 if name.startswith("linalg_solve") else 0]
    product = math.prod(batch) * rows * columns**2 / card.flops
    if name == "linalg_qr":  # torch loops over the batch.
        overhead = rates.QR_CALL + columns * (rates.QR_COLUMN + rows * rates.QR_ELEMENT)
        return math.prod(batch) * card.qr_slowdown * overhead + 4 * product
    return rates.SOLVER_CALL + columns * rates.SOLVER_COLUMN + rates.SOLVER_SLOWDOWN * product


def kernel_seconds(kernel: Kernel, blocks: float, decoded_messages: int, card: rates.Card) -> float:
    elements = blocks * kernel.block_elements
    per_element = kernel.encodes * card.encode + decoded_messages * card.decode if kernel.is_fitted else 0.0
    per_element += kernel.has_scales * rates.SCALING * card.decode
    coding = max(elements, rates.FILLING_ELEMENTS) * per_element
    return rates.SMALLEST_KERNEL + max(coding, elements * kernel.bytes_per_element / card.memory)
