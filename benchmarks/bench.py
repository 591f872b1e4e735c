"""Calls generated kernels as the runtime does, and times jobs in interleaved rounds."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor

from relaxc.build.kernels import build_kernels
from relaxc.build.runtime_library import load_runtime
from relaxc.compiler.codegen.cpu import emit_kernels
from relaxc.compiler.codegen.kernel_ir import BlockKernel

Job = Callable[[], object]
INPUTS = 4
"""Messages that are decoded and added by one kernel."""
SCALARS = [0.01] * 4
"""Values for the host scalars of a kernel."""


class Callbacks:
    """The methods that the runtime calls when it waits or fails. Kernels alone never wait."""

    def on_wait(self, _seconds: float, _peer: int) -> None: ...

    def on_failure(self, _iteration: int, _bucket: int, _peer: int, message: str) -> None:
        raise RuntimeError(message)


@dataclass
class Bench:
    """Compiles `kernels`, and binds them to tensors of `elements` f32 each."""

    elements: int
    kernels: list[BlockKernel]
    operations: Any = field(init=False)

    def __post_init__(self) -> None:
        torch.manual_seed(0)
        library = str(build_kernels(emit_kernels(self.kernels)))
        runtime = load_runtime()
        self.operations = runtime.Engine(runtime.Channel(), 0, INPUTS, 0, library, Callbacks())

    def job(
        self,
        symbol: str,
        operands: Sequence[Tensor],
        inputs: Sequence[Tensor] = (),
        output: Tensor | None = None,
        segments: int = 1,
    ) -> Job:
        """A call of the kernel `symbol` for tensors that consist of so many segments of equal size."""
        size = self.elements // segments
        runtime = load_runtime()
        bound = [
            runtime.Segment(n, 0, size, [runtime.Operand("buffer", tensor, n * size) for tensor in operands])
            for n in range(segments)
        ]
        call = self.operations.call(symbol, symbol, bound, list(inputs), output)
        weights = [1 / INPUTS] * len(inputs)
        return lambda: call.run(0, SCALARS, weights)


def on_threads(count: int, job: Job) -> Job:
    def run() -> object:
        torch.set_num_threads(count)
        try:
            return job()
        finally:
            torch.set_num_threads(1)

    return run


def seconds(job: Job) -> float:
    start = time.perf_counter()
    job()
    return time.perf_counter() - start


def interleaved(jobs: Sequence[Job], rounds: int) -> list[list[float]]:
    """The seconds of each job in each round. The first round warms up and is left out."""
    times = [[seconds(job) for job in jobs] for _ in range(rounds + 1)]
    return [list(column) for column in zip(*times[1:], strict=True)]
