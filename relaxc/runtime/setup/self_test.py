"""Runs each kernel of a plan once on the GPU and once on the CPU, on the same bytes, and compares the results.

The test finds a faulty compiler, driver or card before the first step. It uses random inputs instead of the first steps
of training, since some kernels run only after hundreds of steps.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass

import numpy as np
import torch

from relaxc.build import native
from relaxc.kinds import OperandKind
from relaxc.manifest import KernelPlan, LaunchPlan, Manifest

WORKERS, ITERATION = 3, 5
"""Arbitrary arguments for the kernels."""
LONGEST_BLOCK, REST = 4096, 37
"""A kernel gets one codec block, or at most LONGEST_BLOCK elements of it, and REST further elements."""
TENSOR_BLOCK = 1024
"""The block size that is tested for a codec `per tensor`."""
SCALARS = 256
"""The number of host scalars that a kernel gets. No kernel reads more."""
NOT_NEGATIVE = (OperandKind.CODEC, OperandKind.OPTIMIZER)
"""The kinds of operands that get positive inputs, since they often hold scales or squares."""
F64_TOLERANCE = 1e-11
"""In f64, the last bits of exp, log and powers differ between CUDA's library and the CPU's."""
F64_MESSAGE_SHARE = 0.25
"""The share of the bytes of an f64 message that may differ for this reason: two of the eight bytes of each number."""


class _NoPeers:
    """The callbacks of an engine that never waits for a message."""

    def on_wait(self, _seconds: float, _peer: int) -> None: ...

    def on_failure(self, _iteration: int, _bucket: int, _peer: int, what: str) -> None:
        raise RuntimeError(what)


def kernel_engine(library: str | None, device_library: native.DeviceLibrary | None = None) -> native.Engine:
    """Make an engine that only runs kernels, from one of the two libraries."""
    return native.Engine(native.Channel(), 0, WORKERS, 0, library, _NoPeers(), False, device_library)


@dataclass(frozen=True)
class _Kernel:
    plan: KernelPlan
    launch: LaunchPlan

    @property
    def elements(self) -> int:
        return min(self.launch.per_block or TENSOR_BLOCK, LONGEST_BLOCK) + REST

    def encodes_for(self, other: _Kernel) -> bool:
        """Return whether this kernel writes messages that `other` reads, and reads none itself."""
        mine, theirs = ((k.launch.real_bytes, k.launch.per_block, k.launch.fields) for k in (self, other))
        return self.launch.encodes and self.launch.inputs == "none" and mine == theirs

    def run(
        self, engine: native.Engine, device: torch.device, inputs: Sequence[torch.Tensor] = (), seed: int = 0
    ) -> list[torch.Tensor]:
        """Call the kernel once on random operands. Return the bytes of its message and of each operand."""
        random, room = np.random.default_rng(seed), 8 * self.elements  # enough for any type
        operands = [_numbers(random, room, o.kind not in NOT_NEGATIVE).to(device) for o in self.plan.operands]
        output = torch.zeros(2 * room * max(len(self.launch.fields), 1), dtype=torch.uint8, device=device)
        segment = native.Segment(1, 0, self.elements, [native.Operand("buffer", operand) for operand in operands])
        messages = [message.to(device) for message in inputs]
        call = engine.call(self.plan.symbol, "relaxc::self_test", [segment], messages, output, self_input=0)
        call.run(ITERATION, random.uniform(0.5, 1, SCALARS).tolist(), random.uniform(0.5, 1, len(inputs)).tolist())
        return [tensor.cpu() for tensor in (output, *operands)]


def differing_kernels(
    manifest: Manifest, dtypes: Collection[str], library: str, device_library: native.DeviceLibrary,
    device: torch.device,
) -> Iterator[str]:  # fmt: skip
    """Yield the symbols of the kernels for `dtypes` whose results on `device` differ from the results of `library`.

    Raises RuntimeError if a kernel fails on the device.
    """
    plans = {kernel.symbol: kernel for body in manifest.bodies for kernel in body.kernels if kernel.dtype in dtypes}
    kernels = [_Kernel(plans[launch.symbol], launch) for launch in manifest.launches if launch.symbol in plans]
    on_cpu, on_device, cpu = kernel_engine(library), kernel_engine(None, device_library), torch.device("cpu")
    for kernel in kernels:
        # Inputs come from an encoder. In random bytes, a position of `top` could lie outside of its block.
        encoder = next((other for other in kernels if other.encodes_for(kernel)), None)
        seeds = {"none": (), "one": (1,), "many": (1, 2)}[kernel.launch.inputs]
        if seeds and encoder is None:
            continue
        inputs = [encoder.run(on_cpu, cpu, seed=seed)[0] for seed in seeds if encoder is not None]
        if not _agree(kernel.run(on_cpu, cpu, inputs), kernel.run(on_device, device, inputs), kernel.plan.dtype):
            yield kernel.plan.symbol


def _numbers(random: np.random.Generator, size: int, signed: bool) -> torch.Tensor:
    """Return `size` random bytes that are finite numbers, whether they are read as f16, bf16, f32 or f64."""
    words = random.integers(0x3E00, 0x4000, size // 2) | random.integers(0, 1 + signed, size // 2) << 15
    return torch.from_numpy(words.astype(np.uint16).view(np.uint8))


def _agree(expected: Sequence[torch.Tensor], found: Sequence[torch.Tensor], dtype: str) -> bool:
    """Compare two results of `_Kernel.run`. All NaN count as equal, since their bits depend on the processor."""
    is_f64 = dtype == "f64"
    differing, used = int((expected[0] != found[0]).sum()), int(expected[0].count_nonzero())
    if differing > (F64_MESSAGE_SHARE * used if is_f64 else 0):
        return False
    real, tolerance = (torch.float64, F64_TOLERANCE) if is_f64 else (torch.float32, 0.0)
    operands = zip(expected[1:], found[1:], strict=True)
    return all(torch.allclose(a.view(real), b.view(real), tolerance, tolerance, equal_nan=True) for a, b in operands)
