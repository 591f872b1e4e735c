"""Launch generated CUDA kernels one by one through the driver. kernel_inputs.run_emulated does the same under the emulation."""

import ctypes
import re
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from cuda_emulation import CudaCall, rows_of
from kernel_calls import KEY, OWN, SHARED, Array
from kernel_inputs import WORKERS, KernelInputs, drawn, run_on_cpu, same

from relaxc.compiler.codegen.kernel_ir import BlockKernel
from relaxc.plan.manifest import LaunchPlan

ROOM = 128 << 20
"""Bytes on the device for one call. The largest calls need them for the scratch memory of 64 thread blocks."""
UNWRITTEN = 0xAB
LIBRARY = frozenset({"exp", "log", "log2", "power"})
"""The operations that call CUDA's math library. In f64 their results may differ from the CPU's in the last bits."""
ULPS = 64
"""The tolerance for kernels that use these operations, in units in the last place."""


class Device:
    """The first GPU and its driver."""

    def __init__(self) -> None:
        self._driver = ctypes.CDLL("libcuda.so.1")
        self._memory = torch.empty(ROOM, dtype=torch.uint8, device="cuda:0")
        device, context = ctypes.c_int(), ctypes.c_void_p()
        self._do("cuInit", 0)
        self._do("cuDeviceGet", ctypes.byref(device), 0)
        self._do("cuDevicePrimaryCtxRetain", ctypes.byref(context), device)
        self._do("cuCtxPushCurrent_v2", context)

    def loaded(self, image: bytes, launches: Sequence[LaunchPlan]) -> dict[str, Launched]:
        """Load a cubin and return its kernels by symbol."""
        module = ctypes.c_void_p()
        self._do("cuModuleLoadData", ctypes.byref(module), image)
        return {launch.symbol: Launched(self, self._function(module, launch.symbol), launch) for launch in launches}

    def arena(self) -> Arena:
        return Arena(self._memory)

    def run(self, function: Any, launch: LaunchPlan, grid: int, call: CudaCall) -> None:
        parameters = (ctypes.c_void_p * 1)(ctypes.addressof(call))
        self._do("cuLaunchKernel", function, grid, 1, 1, launch.threads, 1, 1, 0, None, parameters, None)
        torch.cuda.synchronize()

    def _function(self, module: Any, symbol: str) -> Any:
        function = ctypes.c_void_p()
        self._do("cuModuleGetFunction", ctypes.byref(function), module, symbol.encode())
        return function

    def _do(self, entry: str, *arguments: Any) -> None:
        status = self._driver[entry](*arguments)
        assert status == 0, f"{entry}: CUDA error {status}"


class Arena:
    """The memory of one call. It is laid out on the CPU and copied in one piece; addresses are those of the device."""

    def __init__(self, memory: Any) -> None:
        self._there, self._base = memory, memory.data_ptr()
        self._here = np.empty(memory.numel(), np.uint8)
        self._used = 0

    def put(self, values: Array, skew: int = 0) -> int:
        """Copy `values` to `skew` items after a multiple of 64 bytes, and return the address."""
        at = -(-self._used // 64) * 64 + skew * values.itemsize
        before, self._used = self._used, at + values.nbytes + 64  # the gap reveals writes past the end
        assert self._used <= self._here.size, "the call needs more than ROOM bytes"
        self._here[before : self._used] = UNWRITTEN
        self._here[at : at + values.nbytes] = np.ascontiguousarray(values).reshape(-1).view(np.uint8)
        return int(self._base + at)

    def addresses(self, of: Sequence[int | None]) -> int:
        return self.put(np.array([a or 0 for a in of], np.uint64))

    def structures(self, of: Sequence[ctypes.Structure]) -> int:
        return self.put(np.frombuffer(b"".join(bytes(one) for one in of), np.uint8))

    def send(self) -> None:
        self._there[: self._used].copy_(torch.from_numpy(self._here[: self._used]))

    def fetch(self) -> None:
        """Copy the memory back from the device."""
        self._here[: self._used] = self._there[: self._used].cpu().numpy()

    def read(self, address: int, like: Array) -> Array:
        at = address - self._base
        return self._here[at : at + like.nbytes].copy().view(like.dtype).reshape(like.shape)

    def gap(self, end: int) -> bool:
        """Whether the gap after the array that ends at `end` is untouched."""
        at = end - self._base
        return bool((self._here[at : at + 64] == UNWRITTEN).all())


@dataclass(frozen=True)
class Launched:
    device: Device
    function: Any
    launch: LaunchPlan

    def __call__(self, given: KernelInputs, grid: int, skew: int) -> tuple[bytes, list[Array]]:
        """Return the message and all operands after the call. Arrays start `skew` items after an aligned address."""
        arena, launch = self.device.arena(), self.launch
        operands = [[arena.put(o, skew) for o in part.operands] for part in given.parts]
        rows, blocks = rows_of(launch, given.parts, [arena.addresses(of) for of in operands])
        segments = arena.structures(rows)
        inputs = [arena.put(np.frombuffer(m, np.uint8), 3 * skew) for m in given.messages]
        near = given.near and [None if n is None else arena.put(n, skew) for n in given.near]
        output = arena.put(np.full(given.size or 0, UNWRITTEN, np.uint8), 3 * skew)
        each = launch.scratch_bytes(launch.per_block or max(p.elements for p in given.parts))
        scratch = arena.put(np.full(each * grid, 0xFF, np.uint8))
        call = CudaCall(
            segments, len(given.parts), blocks, arena.addresses(inputs), _numbers(arena, given.weights), len(inputs),
            None if given.size is None else output, _numbers(arena, given.numbers), WORKERS, KEY,
            arena.addresses(near) if near else None, SHARED, OWN, scratch if each else None, each,
        )  # fmt: skip
        arena.send()
        self.device.run(self.function, launch, grid, call)
        arena.fetch()
        for addresses, part in zip(operands, given.parts, strict=True):
            assert all(arena.gap(a + o.nbytes) for a, o in zip(addresses, part.operands, strict=True))
        assert arena.gap(output + (given.size or 0)) and arena.gap(scratch + each * grid)
        held = [
            arena.read(address, operand)
            for addresses, part in zip(operands, given.parts, strict=True)
            for address, operand in zip(addresses, part.operands, strict=True)
        ]
        return arena.read(output, np.empty(given.size or 0, np.uint8)).tobytes(), held

    def assert_matches(self, function: Any, kernel: BlockKernel, seed: int, hows: Sequence[tuple[int, int]]) -> None:
        """Check that the kernel gives the same bits as the CPU `function`, for each (grid, skew) in `hows`.

        f64 kernels that use an operation in LIBRARY are compared with a tolerance. Their messages are not
        compared, because a small difference can change a quantization level.
        """
        given = drawn(kernel, self.launch, seed)
        message, memory = run_on_cpu(function, given)
        rough = kernel.real == "f64" and of_a_library(kernel)
        for grid, skew in hows:
            made, held = self(given, grid, skew)
            assert rough or made == message, (grid, skew)
            assert all(map(near if rough else same, held, memory, strict=True)), (grid, skew)


def without_whole_blocks(source: str) -> str:
    """Plant a fault in generated CUDA source: its kernels do nothing in the code for whole blocks."""
    return re.sub(r"work\(relaxrt::tile<THREADS, RUN, \d+, BLOCK>\(\)\);", "", source)


def near(a: Array, b: Array) -> bool:
    """Whether two arrays agree within a few units in the last place. All NaN are equal."""
    if a.dtype.kind != "f":
        return same(a, b)
    with np.errstate(all="ignore"):
        apart = np.abs(a - b) <= ULPS * np.spacing(np.abs(b))
    return bool((apart | (a == b) | (np.isnan(a) & np.isnan(b))).all())


def of_a_library(kernel: BlockKernel) -> bool:
    return any(value.op in LIBRARY for section in (kernel.main, kernel.gather) if section for value in section.values)


def _numbers(arena: Arena, numbers: Sequence[float] | None) -> int | None:
    return None if numbers is None else arena.put(np.array(numbers, np.float64))
