"""Calls generated kernels as the runtime does."""

import ctypes
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import cache
from typing import Any

import torch
from torch import Tensor

from benchmarks.support.identity import program_of
from benchmarks.support.timing import Job
from relaxc.build.kernels import build_kernels
from relaxc.build.runtime_library import load_runtime
from relaxc.compiler.codegen.cpu import emit_kernels
from relaxc.compiler.codegen.exchange_kernels import build_kernel
from relaxc.compiler.codegen.kernel_ir import BlockKernel
from relaxc.compiler.ir.program import Codec, exchanges
from relaxc.plan.routes import Kernel

ELEMENTS = 24_985_600
"""100 MB of f32. The number is a multiple of all block sizes, because the formulas can't handle a shorter block."""
KERNELS = {
    "encode": Kernel("encode", "none", averages=False, residual=False, owner=False),
    "encode_with_feedback": Kernel("encode_keep", "none", averages=False, residual=True, owner=False),
    "average": Kernel("reduce", "many", averages=True, residual=False, owner=True),
    "decode": Kernel("decode", "one", averages=False, residual=False, owner=False, decodes=True),
}
"""The kernel `average` decodes several messages and encodes their mean."""
INPUTS = 4
"""Messages that are decoded and added by one kernel."""
SCALARS = [0.01] * 4
"""Values for the CPU scalars of a kernel."""


class Callbacks:
    """The methods that the runtime calls when it waits or fails. Kernels alone never wait."""

    def on_wait(self, _seconds: float, _peer: int) -> None: ...

    def on_failure(self, _iteration: int, _bucket: int, _peer: int, message: str) -> None:
        raise RuntimeError(message)


@dataclass
class Library:
    """Compiles `kernels`, and binds them to tensors of `elements` f32 each."""

    elements: int
    kernels: list[BlockKernel]
    operations: Any = field(init=False)

    def __post_init__(self) -> None:
        library = str(build_kernels(emit_kernels(self.kernels)))
        runtime = load_runtime()
        self.operations = runtime.Engine(runtime.Channel(), 0, INPUTS, 0, library, Callbacks())

    def job(self, symbol: str, operands: Sequence[Tensor], inputs: Sequence[Tensor], output: Tensor | None) -> Job:
        """Return a call of the kernel `symbol`."""
        runtime = load_runtime()
        bound = [runtime.Segment(0, 0, self.elements, [runtime.Operand("buffer", tensor, 0) for tensor in operands])]
        call = self.operations.call(symbol, symbol, bound, list(inputs), output)
        weights = [1 / INPUTS] * len(inputs)
        return lambda _library=self: call.run(0, SCALARS, weights)  # the call needs the library to stay loaded


def spec_with(codec: str) -> str:
    """Return a spec that uses nothing but this codec."""
    return f"algorithm a {{ step weight = mix(weight, ring, compress = {codec}) }} relax with a"


def lowered(codec: str) -> Codec:
    """Return the codec that a spec names by this text, such as "minmax(4)"."""
    (body,) = program_of(spec_with(codec)).bodies
    return next(exchange.codec for exchange in exchanges(body.statements) if exchange.codec is not None)


@cache
def buffers(elements: int) -> tuple[Tensor, Tensor, Tensor]:
    """Return values, a residual and room for decoded values. Filling them takes longer than timing a kernel."""
    return torch.randn(elements), torch.randn(elements).bfloat16() * 1e-3, torch.zeros(elements)


class CodecKernels:
    """The kernels of a codec, for a tensor of random values."""

    def __init__(self, codec: str, elements: int) -> None:
        self._codec = lowered(codec)
        self.tensor, residual, self._decoded = buffers(elements)
        self.residual = residual if self._codec.layout.has_bf16_residuals("f32") else residual.float()

    def memcpy(self) -> None:
        ctypes.memmove(self._decoded.data_ptr(), self.tensor.data_ptr(), self.tensor.nbytes)

    def job(self, name: str) -> Job:
        """Return a call of one of the KERNELS."""
        return self._bind(KERNELS[name], self._empty_message())

    def _bind(self, kernel: Kernel, output: Tensor) -> Job:
        code = build_kernel(kernel.name, self._codec, kernel, "f32")
        messages = [self._message() for _ in range({"none": 0, "one": 1, "many": INPUTS}[kernel.inputs])]
        tensors = {"value": self._decoded if kernel.decodes else self.tensor, "residual": self.residual}
        operands = [tensors[operand.name] for operand in code.operands]
        library = Library(self.tensor.numel(), [code])
        return library.job(code.symbol, operands, messages, None if kernel.decodes else output)

    def _empty_message(self) -> Tensor:
        return torch.zeros(self._codec.layout.bytes_of(self.tensor.numel()), dtype=torch.uint8)

    def _message(self) -> Tensor:
        """Return the encoded tensor. Random bytes could contain denormal numbers, with which processors are slow."""
        message = self._empty_message()
        self._bind(KERNELS["encode"], message)()
        return message
