"""The bytes of encoded messages, the order in which the elements of a block are added, and the owner of each block.

A message consists of blocks without padding. A block of n elements holds the fields of its codec in the order of the
spec: a field per block has one item, a field per element has n items. Numbers are little-endian.

Items of b bits are packed by planes. b is split into powers of two, lowest bits first (7 = 1 + 2 + 4). In a plane of p
bits, element i + k * stride is stored in bits k * p and up of byte i, with stride = ceil(n * p / 8). So packing works
on whole bytes and vectorizes at any width from 1 to 8.

A field `top(part)` holds the k elements with the largest magnitude of the n elements of a block: first their positions,
ascending, and then their values, in the type of the arithmetic or encoded like a parameter of k elements. Positions are
encoded as Elias (1974) and Fano (1971) describe it, with about 2 + log2(n / k) bits for each. First come the lowest
b = floor(log2(n / k)) bits of each position. Then comes a string of k + ((n - 1) >> b) bits, in which bit
(position >> b) + j is 1 for position number j. Both strings begin with the lowest bit of a byte, and end with a whole
byte.

A field `fitted(bits)` has a header, and `bits` bits for each element, rounded up to a multiple of 8 bytes. Within these
bytes, the elements have codes of variable length, which compiler/numerics/fitted.py defines.

To add the elements of a block, element i goes to lane i % LANES. Each lane adds its elements in order, starting from 0.
Then the lanes are added in halves: lane l += lane l + 16, + 8, + 4, + 2, + 1. A mean divides this sum by the number of
elements, and a norm is the square root of the sum of squares. min and max are NaN if any element is NaN.

The *owner* of a block is the rank that reduces it. The owner depends only on the parameter, the block and the number of
workers. So buckets and pieces never change a result.
"""

import math
from collections.abc import Iterator
from dataclasses import dataclass, field

FLOAT_BYTES = {"f32": 4, "f16": 2, "bf16": 2}
LARGEST_BF16 = (2 - 2.0**-7) * 2.0**127

LARGEST_BLOCK = 1 << 20
"""The most elements of a block. A block should fit into the processor's cache, and f32 must represent its length."""
LARGE_FOR_THREAD_BLOCK = 1 << 18
"""One thread block of a GPU works on a block. In a larger block, each of its 512 threads has over 512 elements."""

LARGEST_FITTED_BLOCK = 4096
"""The most elements of a block with a `fitted` field. Such a block fits into the shared memory of a GPU."""
FITTED_HEADER_BYTES = 8

CHUNK_BORDER = 512
"""With a codec `per chunk`, the range of each rank begins at a multiple of this number of elements."""
LANES = 32


@dataclass(frozen=True)
class CodecFormat:
    """The layout of a codec's messages, and its full `text`, such as `minmax(bits = 8, block = 512, ...)`."""

    text: str
    layout: Layout


@dataclass(frozen=True)
class WireType:
    """The type of a field in a message."""

    kind: str
    """f32, f16, bf16, real, uint, int, top or fitted. `real` is the type of the arithmetic: f32 or f64."""
    bits: int = 0
    """1 to 8 for uint and int."""
    part: float = 0.0
    """For top: the fraction of the elements that it keeps. A value of 1 or more is the number of these elements."""
    values: CodecFormat | None = field(default=None, repr=False)
    """For top: the codec of the values; None for the type of the arithmetic."""
    rate: float = field(default=0.0, repr=False)
    """For fitted: the bits for each element, on average."""

    def __repr__(self) -> str:
        # The names of kernels contain a hash of this text, so the last three attributes appear only if they are used.
        part = f", part={self.part!r}" if self.part else ""
        part += f", values={self.values!r}" if self.values else ""
        part += f", rate={self.rate!r}" if self.rate else ""
        return f"WireType(kind={self.kind!r}, bits={self.bits!r}{part})"

    @property
    def is_blockwise(self) -> bool:
        """Whether the field can be encoded and decoded only for a whole block at once."""
        return self.kind in ("top", "fitted")

    def kept(self, items: int) -> int:
        """How many of `items` elements a top keeps."""
        count = self.part if self.part >= 1 else max(1, round(self.part * items))
        return min(items, int(count))

    def bytes_of(self, items: int, real_bytes: int) -> int:
        if self.kind == "top":
            count = self.kept(items)
            values = count * real_bytes if self.values is None else self.values.layout.bytes_of(count, real_bytes)
            return sum(position_bytes(count, items)) + values
        if self.kind == "fitted":
            return FITTED_HEADER_BYTES + 8 * math.ceil(self.rate * items / 64)
        if self.bits:
            return sum(-(-items * part // 8) for part in parts(self.bits))
        return items * (real_bytes if self.kind == "real" else FLOAT_BYTES[self.kind])


def low_bits(count: int, items: int) -> int:
    """The number b of low bits that are stored of each position, for `count` positions below `items`."""
    return (items // count).bit_length() - 1 if count else 0


def position_bytes(count: int, items: int) -> tuple[int, int]:
    """The bytes of the low bits and of the high bits of `count` positions below `items`."""
    if count == 0:
        return 0, 0
    bits = low_bits(count, items)
    return -(-count * bits // 8), -(-(count + (items - 1 >> bits)) // 8)


def parts(bits: int) -> Iterator[int]:
    """Split `bits` into powers of two, lowest first: 7 -> 1, 2, 4."""
    return (1 << k for k in range(4) if bits >> k & 1)


@dataclass(frozen=True)
class Field:
    name: str
    wire: WireType
    per_element: bool


@dataclass(frozen=True)
class Layout:
    """The fields of a codec and the size of its blocks.

    A *run* is a range of elements that is encoded at once: the part of a parameter that one rank owns, or a piece of
    this part, or a whole parameter in an exchange without owners.
    """

    block: int
    """The elements of a block, for the unit "block". The last block of a parameter may be shorter."""
    fields: tuple[Field, ...]
    unit: str = "block"
    """With "block", a block has `block` elements. With "tensor", the whole parameter is one block, and with "chunk"
    each run is one block. A run that is one block in this way is never divided into pieces."""

    @property
    def is_dense(self) -> bool:
        """Whether a message has a number for each element."""
        return any(f.per_element for f in self.fields) and all(f.wire.kind != "top" for f in self.fields)

    def has_bf16_residuals(self, dtype: str) -> bool:
        """Whether error feedback rounds the residuals of a parameter of `dtype` to bf16.

        If each message has all elements, a residual is the error of one message, and bf16 changes this error by at most
        0.4 %. A sparse codec adds up an element for many rounds, and bf16 would lose the later terms.
        """
        return self.is_dense and dtype != "f64"

    def block_of(self, elements: int) -> int:
        """The size of the blocks in a run of `elements`; at least 1."""
        return self.block if self.unit == "block" else max(elements, 1)

    def block_bytes(self, elements: int, real_bytes: int = 4) -> int:
        """The bytes of a block with this number of elements."""
        return sum(f.wire.bytes_of(elements if f.per_element else 1, real_bytes) for f in self.fields)

    def bytes_of(self, elements: int, real_bytes: int = 4) -> int:
        """The bytes of a run with this number of elements, which starts at the border of a block."""
        block = self.block_of(elements)
        whole, rest = divmod(elements, block)
        size = whole * self.block_bytes(block, real_bytes)
        return size + (self.block_bytes(rest, real_bytes) if rest else 0)


EXACT = Layout(512, (Field("value", WireType("real"), True),))
"""Uncompressed values in the type of the arithmetic."""


def chunk_ranges(parameter: int, elements: int, layout: Layout, workers: int) -> list[tuple[int, int]]:
    """The range of elements [first, end) that each rank owns in a parameter, for an exchange with this layout.

    `parameter` is the parameter's index. With a codec `per tensor`, one rank owns the whole parameter.
    """
    block = {"block": layout.block, "tensor": max(elements, 1), "chunk": CHUNK_BORDER}[layout.unit]
    return owned(parameter, elements, block, workers)


def owned(parameter: int, elements: int, block: int, workers: int) -> list[tuple[int, int]]:
    """The range of elements [first, end) that each rank owns, with borders at multiples of `block`.

    The ranges differ by at most one block. The first range belongs to rank `parameter % workers`, so that the larger
    ranges of many small parameters are spread over all ranks. With 3 workers and blocks of 512, the 1100 elements of
    parameter 1 go to rank 1 (0 to 511), rank 2 (512 to 1023) and rank 0 (1024 to 1099).
    """
    blocks = -(-elements // block)
    ranges = [(0, 0)] * workers
    for index in range(workers):
        start, end = (blocks * k // workers * block for k in (index, index + 1))
        ranges[(parameter + index) % workers] = (min(start, elements), min(end, elements))
    return ranges
