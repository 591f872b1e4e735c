"""Random inputs for any kernel, and the same call of its CPU function and its emulated CUDA function."""

import ctypes
import subprocess
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import kernel_calls
import numpy as np
from cases import short_or_full
from cuda_emulation import Emulated, LaunchConfig, at_skew, call
from kernel_calls import Array, Part, element_type, to_bits
from launch_sizes import blocks_of, message_bytes
from waiting import HANG

from relaxc.base.resources import folder
from relaxc.compiler.codegen.cpu import emit_kernels
from relaxc.compiler.codegen.kernel_ir import BlockKernel, TypedOperand
from relaxc.compiler.ir.program import Codec, Read, SendField
from relaxc.compiler.numerics.codecs import encode
from relaxc.plan.equilibration import LARGEST_EXPONENT, Stack, stack_operand
from relaxc.plan.manifest import LaunchPlan
from relaxc.plan.message_layout import Field, Layout

FLAGS = ("-std=c++17", "-O0", "-ffp-contract=off", "-fno-math-errno", "-fPIC", "-shared", "-w")
WORKERS = 3
LENGTHS = (513, 0, 1, 511, 1031, 512, 0, 2)
LONG = 4099
"""A segment length for codecs with large blocks."""
KINDS = (
    "normal", "zeros", "nan", "inf", "both", "denormal", "normal", "huge", "ties", "constant", "near ties",
)  # fmt: skip
EDGES = (0, 1, 511, 512, 513, 1031)
"""Segment lengths for edge cases: 0, 1, the lengths around the block size of 512, and a prime."""
SPECIAL = ("normal", "nan", "inf", "denormal")
STACKS = (
    (Stack(40, 17, 8), 8),  # a multiple of 8 columns: a block spans many matrices
    (Stack(1, 12, 768), 520),  # this segment has twice as many blocks
    (Stack(1, 600, 8), 0),
    (Stack(1, 512, 512), 3 * 512 * 512 + 1024),  # the scales repeat, as they do for a parameter that gets none
    (Stack(1, 2, 4096), 0),
    (Stack(2, 2, 4104), 2 * 4104 - 504),  # a block spans two matrices
    (Stack(1, 2, 20000), 8),  # a block lies within a row
    (Stack(1, 33000, 65544), 2**31 - 4096),  # the last positions with 31 bits
    (Stack(1, 70000, 65544), 69998 * 65544 - 1000),  # the position is beyond 2^32
    (Stack(3, 45, 100), 2 * 4500 + 404),  # a multiple of 4 only; the block ends with the third matrix
    (Stack(1, 3, 4092), 4088),
    (Stack(1, 2, 20004), 19700),
    (Stack(1, 70, 64), 3),  # the segment begins within a run
    (Stack(2, 30, 97), 0),  # odd
    (Stack(1, 2, 4099), 3600),
    (Stack(2, 1, 20001), 19700),
)
"""A kernel with scales also gets whole blocks of these matrices, which begin at the given element."""
WHOLE = 1024
"""The fewest elements of these blocks. A warp takes the code for whole blocks only if all its blocks are whole."""


@dataclass
class KernelInputs:
    """The inputs of a kernel. `parts` hold the values of the operands as they are in memory."""

    parts: list[Part]
    messages: list[bytes]
    size: int | None
    weights: list[float] | None
    numbers: list[float]
    near: list[Array | None] | None


def values(kind: str, n: int, real: Any, rng: np.random.Generator) -> Array:
    x: Array = rng.standard_normal(n).astype(real)
    tie = np.array([s + 2.0**-b + 2.0**-40 for s in (1, 2, -1) for b in (8, 9, 11, 12)])
    with np.errstate(all="ignore"):
        x = {
            "zeros": np.copysign(real(0), x),
            "denormal": x * real(1e-41 if real is np.float32 else 1e-310),
            "huge": np.sign(x) * np.finfo(real).max,
            "ties": np.round(x),
            "near ties": np.resize(tie, n),
            "constant": np.full(n, 0.1),
        }.get(kind, x).astype(real)
    if kind == "normal":
        x[::5] = -0.0
    if kind in ("inf", "both"):
        x[n // 3 : n // 3 + 1] = np.inf
    if kind in ("nan", "both"):
        x[n // 2 : n // 2 + 1] = {"nan": np.nan, "both": -np.inf}[kind]
    return x


Lengths = Sequence[tuple[int, str]]
"""The length of each segment and the kind of values in it (see KINDS)."""


def rotated(kernel: BlockKernel, seed: int) -> Lengths:
    lengths = _lengths(kernel, LENGTHS)
    count = len(lengths)
    return [(lengths[(at + seed) % count], KINDS[(at * 3 + seed) % len(KINDS)]) for at in range(count)]


def every(kernel: BlockKernel) -> Lengths:
    """Each length with each special kind of numbers."""
    return [(length, kind) for kind in SPECIAL for length in _lengths(kernel, EDGES)]


def _lengths(kernel: BlockKernel, lengths: tuple[int, ...]) -> tuple[int, ...]:
    return lengths if 0 < (kernel.block or 0) <= max(lengths) else (*lengths, LONG)


def drawn(kernel: BlockKernel, launch: LaunchPlan, seed: int, lengths: Lengths | None = None) -> KernelInputs:
    rng = np.random.default_rng(seed)
    real = kernel_calls.real_of(kernel.dtype)
    parts, has_scales = [], any(o.type == "stack" for o in kernel.operands)
    segments = [(n, kind, None) for n, kind in lengths or rotated(kernel, seed)]
    if has_scales and not lengths:
        whole = -(-WHOLE // (kernel.block or 1)) * (kernel.block or 1)
        segments += [(2 * whole if where == STACKS[1] else whole, "normal", where) for where in STACKS]
    for place, (n, kind, where) in enumerate(segments):
        first = (place % 3) * (kernel.block or 0) + (2**32 // (kernel.block or 1) * (kernel.block or 0)) * (
            place % 4 == 1
        )
        scales = _scales(*(where or _any_stack(n, rng)), first, rng) if has_scales else {}
        held = [scales[o.type] if o.type in scales else _memory(kernel, o, kind, n, rng) for o in kernel.operands]
        parts.append(Part(held, n, first, place))
    senders = {"none": 0, "one": 1, "many": WORKERS}[kernel.inputs]
    kinds = [kind if lengths or where else None for _, kind, where in segments]
    messages = [
        b"".join(_message(kernel, launch, p.elements, kind, rng) for p, kind in zip(parts, kinds, strict=True))
        for _ in range(senders)
    ]
    ops = [v.op for s in (kernel.main, kernel.gather) if s for v in s.values]
    total = sum(p.elements for p in parts)
    near = [None, *(rng.standard_normal(total).astype(real) for _ in range(WORKERS - 1))] if "near" in ops else None
    weights = [float(w) for w in rng.random(senders)] if "weight" in ops else None
    return KernelInputs(
        parts, messages, _size(kernel, launch, parts), weights, [float(x) for x in rng.random(16)], near
    )


def _any_stack(n: int, rng: np.random.Generator) -> tuple[Stack, int]:
    """Return some matrices, and the element of the first one at which `n` elements begin."""
    rows, columns = int(rng.choice([1, 2, 17])), int(rng.choice([1, 3, 4, 50, 5000]))
    skipped = int(rng.integers(rows * columns))
    return Stack(max(1, -(-(skipped + n) // (rows * columns))), rows, columns), skipped


def _scales(stack: Stack, skipped: int, first: int, rng: np.random.Generator) -> dict[str, Array]:
    """The operands of `equilibrate` by their types, for a segment that begins after `skipped` elements of `stack`."""
    factors = np.exp2(rng.integers(LARGEST_EXPONENT + 1, size=stack.norms)).astype(np.float32)
    return {"stack": np.array(stack_operand(stack, skipped - first)), "lines": to_bits(factors, "bf16")}


def _memory(kernel: BlockKernel, operand: TypedOperand, kind: str, n: int, rng: np.random.Generator) -> Array:
    """Random memory for an operand. Parameter scalars and values for each block are not negative."""
    real = kernel_calls.real_of(kernel.dtype)
    if operand.type in ("scalar", "block"):
        count = 1 if operand.type == "scalar" or kernel.block is None else -(-n // kernel.block)
        return np.abs(rng.standard_normal(count)).astype(real)
    made = values(kind if operand.type == "tensor" else KINDS[int(rng.integers(3)) * 3], n, real, rng)
    with np.errstate(all="ignore"):
        return to_bits(made, element_type(operand, kernel.dtype))


def _size(kernel: BlockKernel, launch: LaunchPlan, parts: list[Part]) -> int | None:
    if any(str(s.target) == "failed_check" for s in kernel.main.stores):
        return sum(blocks_of(launch, p.elements) for p in parts)
    sends = any(str(s.target) == "field" for s in kernel.main.stores)
    return sum(message_bytes(launch, p.elements) for p in parts) if sends else None


def _message(
    kernel: BlockKernel, launch: LaunchPlan, elements: int, kind: str | None, rng: np.random.Generator
) -> bytes:
    """Return a random message. To save time, `make test` generates 32 blocks and then samples from them."""
    block = kernel.block or max(elements, 1)
    real = kernel_calls.real_of(kernel.dtype)
    distinct = short_or_full(32, elements)
    blocks: list[bytes] = []
    for start in range(0, elements, block):
        n = min(block, elements - start)
        if n == block and len(blocks) >= distinct:
            blocks.append(blocks[rng.integers(distinct)])
        else:
            blocks.append(b"".join(_field(f, n if f.per_element else 1, real, kind, rng) for f in kernel.fields))
    return b"".join(blocks)


def _field(field: Field, n: int, real: Any, holds: str | None, rng: np.random.Generator) -> bytes:
    """Random bytes for levels. Numbers are of the kind `holds`; by default some are NaN or infinite."""
    kind = field.wire.kind
    if field.wire.is_blockwise:
        layout = Layout(0, (field,), "tensor")
        codec = Codec(kind, layout, (SendField(0, "kept", Read("x")),), Read("kept"), dithers=False)
        return encode(codec, values((kind == "fitted" and holds) or "plain", n, real, rng))
    if field.wire.bits:
        return rng.bytes(field.wire.bytes_of(n, real().itemsize))
    numbers = values(holds or ("normal", *SPECIAL)[int(rng.integers(5))], n, real, rng)
    with np.errstate(all="ignore"):
        return (
            to_bits(numbers, kind).tobytes()
            if kind in ("f16", "bf16")
            else numbers.astype(_float(kind, real)).tobytes()
        )


def _float(kind: str, real: Any) -> Any:
    return np.float32 if kind == "f32" else real


# --- both targets


def compile_for_cpu(kernels: Sequence[BlockKernel], where: Path) -> dict[str, Any]:
    """Compile the CPU functions, and return them by symbol.

    Optimization is off, which takes a tenth of the time and gives the same bits.
    """

    def half(number: int) -> dict[str, Any]:
        source, library = where / f"cpu_{number}.cpp", where / f"cpu_{number}.so"
        source.write_text(emit_kernels(kernels[number::2]))
        subprocess.run(
            ["g++", *FLAGS, f"-I{folder('runtime')}", str(source), "-o", str(library)], check=True, timeout=HANG
        )
        loaded = ctypes.CDLL(str(library))
        return {kernel.symbol: loaded[kernel.symbol] for kernel in kernels[number::2]}

    with ThreadPoolExecutor(2) as compilers:
        return {symbol: function for found in compilers.map(half, range(2)) for symbol, function in found.items()}


def run_on_cpu(function: Any, given: KernelInputs) -> tuple[bytes, list[Array]]:
    """Return the message and all operands after the call."""
    parts = [
        Part([kernel_calls.unaligned(o) for o in p.operands], p.elements, p.first, p.parameter) for p in given.parts
    ]
    near = None if given.near is None else [None if n is None else n.copy() for n in given.near]
    message = kernel_calls.call(
        function, parts, given.messages, given.size, WORKERS, given.weights, given.numbers, near
    )  # fmt: skip
    return message, [o for p in parts for o in p.operands]


def run_emulated(kernel: Emulated, given: KernelInputs, how: LaunchConfig) -> tuple[bytes, list[Array]]:
    parts = [Part([at_skew(o, how.skew) for o in p.operands], p.elements, p.first, p.parameter) for p in given.parts]
    near = None if given.near is None else [None if n is None else at_skew(n, how.skew) for n in given.near]
    message = call(kernel, parts, given.messages, given.size, WORKERS, given.weights, given.numbers, near, how)
    return message, [o for p in parts for o in p.operands]


def same(a: Array, b: Array) -> bool:
    """Whether two arrays have the same bits. In f32 and f64 all NaN are equal."""
    unsigned = np.dtype(f"u{a.itemsize}")
    equal = a.view(unsigned) == b.view(unsigned)
    return bool((equal | (np.isnan(a) & np.isnan(b)) if a.dtype.kind == "f" else equal).all())
