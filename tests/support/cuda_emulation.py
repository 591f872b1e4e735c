"""Compile generated CUDA kernels for the CPU under emulation.h, and call them. kernel_calls.py does the same for CPU
kernels."""

import ctypes
import subprocess
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
from kernel_calls import KEY, OWN, SHARED, Array, CCall, CSegment, Part
from launch_sizes import blocks_of, message_bytes
from waiting import HANG

from relaxc.base.resources import folder
from relaxc.compiler.codegen.cuda import emit_cuda
from relaxc.compiler.codegen.kernel_ir import BlockKernel
from relaxc.plan.manifest import LaunchPlan

EMULATION = Path(__file__).resolve().parents[1] / "kernels" / "cuda" / "emulation.h"
FLAGS = (
    "-std=c++17",
    "-Og",  # most of the time goes into compiling
    "-DRELAXRT_INLINE=static",
    "-DRELAXRT_SHARED=static",
    "-ffp-contract=off",
    "-fno-strict-aliasing",
    "-fno-math-errno",
    "-fPIC",
    "-shared",
    "-w",
)
FORWARD, BACKWARD, SHUFFLED = range(3)
GUARD = 64


class CudaSegment(ctypes.Structure):
    _fields_ = [
        *CSegment._fields_,
        ("block", ctypes.c_int64),
        ("at", ctypes.c_int64),
        ("before", ctypes.c_int64),
    ]


class CudaCall(ctypes.Structure):
    _fields_ = [
        ("segments", ctypes.c_void_p),
        ("number_of_segments", ctypes.c_int64),
        ("blocks", ctypes.c_int64),
        *CCall._fields_,
        ("scratch", ctypes.c_void_p),
        ("scratch_bytes", ctypes.c_int64),
    ]


class EmulationError(AssertionError):
    """The emulation found a race, a barrier that not all threads reach, or an access outside an array."""


@dataclass(frozen=True)
class LaunchConfig:
    """One way to launch a kernel.

    `grid` is the number of blocks, `order` the order of threads. Arrays start `skew` items after an aligned address,
    and messages three times as many bytes. `far` blocks precede the part of each segment that the kernel works on.
    """

    grid: int = 3
    order: int = FORWARD
    skew: int = 1
    seed: int = 1
    far: int = 0


def compiled(source: str, path: Path) -> Any:
    """Compile the text of a .cu file and load the library."""
    text = path.with_suffix(".cu")
    text.write_text(source)
    include = f"-I{folder('runtime')}"
    command = ["g++", *FLAGS, include, "-include", str(EMULATION), "-x", "c++", str(text), "-o", str(path)]
    made = subprocess.run(command, capture_output=True, text=True, timeout=HANG, check=False)
    assert made.returncode == 0, made.stderr[:4000]
    return ctypes.CDLL(str(path))


@dataclass(frozen=True)
class Emulated:
    """A kernel and the library that contains it."""

    library: Any
    launch: LaunchPlan

    def run(self, call: CudaCall, how: LaunchConfig) -> None:
        message = ctypes.create_string_buffer(4096)
        wrong = self.library.relaxrt_emulate(
            self.library[self.launch.symbol], how.grid, self.launch.threads, ctypes.byref(call), how.order,
            ctypes.c_uint(how.seed), message, ctypes.c_int64(len(message)),
        )  # fmt: skip
        if wrong:
            raise EmulationError(f"{self.launch.symbol}: {message.value.decode()}")


def emulated(kernels: Sequence[BlockKernel], folder: Path, compilers: int = 2) -> dict[str, Emulated]:
    """Compile kernels with several compilers at once, and return them by symbol."""

    def chunk(number: int) -> dict[str, Emulated]:
        source, launches = emit_cuda(kernels[number::compilers])
        library = compiled(source, folder / f"emulated_{number}.so")
        return {launch.symbol: Emulated(library, launch) for launch in launches}

    with ThreadPoolExecutor(compilers) as pool:
        return {symbol: one for found in pool.map(chunk, range(compilers)) for symbol, one in found.items()}


def at_skew(values: Array, items: int) -> Array:
    """Copy `values` to an address that is `items` items after a multiple of 64 bytes."""
    room = np.empty(values.size + items + 64, values.dtype)
    first = -room.ctypes.data % 64 // values.itemsize + items
    made = room[first : first + values.size]
    made[:] = values
    return made


def call(
    kernel: Emulated,
    parts: list[Part],
    messages: list[bytes] | None = None,
    size: int | None = None,
    workers: int = 1,
    weights: list[float] | None = None,
    numbers: list[float] | None = None,
    near: list[Array | None] | None = None,
    how: LaunchConfig = LaunchConfig(),
) -> bytes:
    """Call a kernel as kernel_calls.call does. The kernel writes to the arrays of `parts`."""
    launch, off = kernel.launch, 3 * how.skew
    inputs = [at_skew(np.frombuffer(m, np.uint8), off) for m in messages or []]
    room = at_skew(np.full((size or 0) + 2 * GUARD, 0xAB, np.uint8), off)
    output = room[GUARD:]
    segments, blocks, keep = _segments(launch, parts, how.far)
    away = message_bytes(launch, how.far * launch.per_block) if launch.per_block else 0
    sources = (ctypes.c_void_p * max(1, len(inputs)))(*(i.ctypes.data - away for i in inputs))
    nears = (ctypes.c_void_p * max(1, len(near or [])))(*(None if n is None else n.ctypes.data for n in near or []))
    largest = launch.per_block or max((p.elements for p in parts), default=0)
    each = launch.scratch_bytes(largest)
    scratch = at_skew(np.full(each * how.grid + GUARD, 0xFF, np.uint8), 0)
    given = CudaCall(
        ctypes.addressof(segments), len(parts), blocks, ctypes.addressof(sources), _doubles(weights, keep), len(inputs),
        None if size is None else output.ctypes.data - away, _doubles(numbers, keep), workers, KEY,
        ctypes.addressof(nears) if near else None, SHARED, OWN, scratch.ctypes.data if each else None, each,
    )  # fmt: skip
    kernel.run(given, how)
    assert (room[:GUARD] == 0xAB).all() and (output[size or 0 :] == 0xAB).all(), "wrote outside its message"
    assert (scratch[each * how.grid :] == 0xFF).all(), "wrote past the end of its scratch memory"
    return output[: size or 0].tobytes()


def _segments(launch: LaunchPlan, parts: list[Part], far: int) -> tuple[Any, int, list[Any]]:
    """Return the table of segments, the number of codec blocks, and the objects that must stay alive during the
    call."""
    skipped = far * (launch.per_block or 0)
    keep: list[Any] = [
        (ctypes.c_void_p * max(1, len(part.operands)))(*(o.ctypes.data - skipped * o.itemsize for o in part.operands))
        for part in parts
    ]
    rows, blocks = rows_of(launch, parts, [ctypes.addressof(operands) for operands in keep], far)
    return (CudaSegment * max(1, len(rows)))(*rows), blocks, keep


def rows_of(
    launch: LaunchPlan, parts: Sequence[Part], tables: Sequence[int], far: int = 0
) -> tuple[list[CudaSegment], int]:
    """Return the segments and the number of codec blocks. `tables` are the addresses of the tables of operands."""
    skipped = far * (launch.per_block or 0)
    rows, block, at, before = [], 0, 0, 0
    for part, table in zip(parts, tables, strict=True):
        elements = part.elements + skipped
        rows.append(CudaSegment(table, elements, part.first, part.parameter, block - far, at, before))
        block += blocks_of(launch, part.elements)
        at += message_bytes(launch, part.elements)
        before += part.elements
    return rows, block


def _doubles(numbers: list[float] | None, keep: list[Any]) -> Any:
    if numbers is None:
        return None
    keep.append((ctypes.c_double * max(1, len(numbers)))(*numbers))
    return ctypes.addressof(keep[-1])
