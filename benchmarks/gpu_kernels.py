"""Compares generated CUDA kernels with a copy of the same tensor on the same GPU.

The table has the speed relative to the copy (`x copy`), and the bandwidth relative to the copy's bandwidth. Both are
medians over rounds. The exit status is 1 if a kernel for 8 bits has less than TARGET of the bandwidth.

    python -m benchmarks.gpu_kernels [--elements 25000000] [--rounds 15]
"""

from __future__ import annotations

import argparse
import statistics
import sys
from collections.abc import Callable
from typing import Any

import torch
from kernels import DECODE, ENCODE, WITH_RESIDUAL, codec

from relaxc.build.cuda_kernels import build_cubin
from relaxc.build.runtime_library import load_runtime
from relaxc.compiler.codegen.cuda import emit_cuda
from relaxc.compiler.codegen.exchange_kernels import build_kernel
from relaxc.compiler.ir.program import Codec
from relaxc.protocol.collectives.operations import Kernel
from relaxc.runtime.setup.device_kernels import _launch

Job = Callable[[], object]
TARGET = 0.6
COPY_BYTES = 8
"""Bytes that a copy of f32 reads and writes for each element."""
Row = tuple[str, Codec, Kernel]


def benchmark_rows() -> list[Row]:
    codecs = {
        "minmax 8bit": codec("minmax"), "minmax 4bit": codec("minmax", bits=4), "absmax 8bit": codec("absmax"),
        "onebit": codec("onebit"), "bf16": codec("bf16"),
    }  # fmt: skip
    return [(name, lowered, kernel) for name, lowered in codecs.items() for kernel in (ENCODE, WITH_RESIDUAL, DECODE)]


class Gpu:
    """The first GPU with the kernels of `rows` and tensors for them."""

    def __init__(self, rows: list[Row], elements: int) -> None:
        self.device, self.elements, self.runtime = torch.device("cuda", 0), elements, load_runtime()
        kernels = [build_kernel(f"bench_{n}", codec_, kernel, "f32") for n, (_, codec_, kernel) in enumerate(rows)]
        source, launches = emit_cuda(kernels)
        architecture = "sm_{}{}".format(*torch.cuda.get_device_capability(0))
        image = build_cubin(source, architecture).read_bytes()
        plans = [self.runtime.LaunchPlan(**_launch(launch)) for launch in launches]
        library = self.runtime.DeviceLibrary(self.runtime.Driver(), self.device, image, plans)
        self.operations = self.runtime.Engine(self.runtime.Channel(), 0, 1, 1, None, _Callbacks(), device=library)
        self.message_bytes = [lowered.layout.bytes_of(elements) for _, lowered, _ in rows]
        self.tensor, self.residual = torch.randn(2, elements, device=self.device)
        self.decoded = torch.zeros(elements, device=self.device)
        self.message = torch.zeros(elements * 5, dtype=torch.uint8, device=self.device)
        self.names = [tuple(o.name for o in kernel.operands) for kernel in kernels]

    def job(self, number: int, kernel: Kernel) -> Job:
        tensors = {"value": self.decoded if kernel.decodes else self.tensor, "residual": self.residual}
        operands = [self.runtime.Operand("buffer", tensors[name], 0) for name in self.names[number]]
        segment = self.runtime.Segment(0, 0, self.elements, operands)
        inputs, output = ([self.message], None) if kernel.decodes else ([], self.message)
        call: Any = self.operations.call(f"bench_{number}", "bench", [segment], inputs, output)
        return lambda: call.run(0, [0.01] * 4)

    def traffic(self, number: int, kernel: Kernel) -> int:
        """The bytes that a kernel reads and writes: its message, the tensor once, a residual twice."""
        return self.message_bytes[number] + self.elements * (4 + (8 if kernel.residual else 0))

    def copy(self) -> object:
        return self.decoded.copy_(self.tensor)

    def stop(self) -> None:
        self.operations.stop()


class _Callbacks:
    def on_wait(self, seconds: float, peer: int) -> None: ...

    def on_failure(self, iteration: int, bucket: int, peer: int, message: str) -> None: ...


def milliseconds(job: Job) -> float:
    start, end = (torch.cuda.Event(enable_timing=True) for _ in range(2))  # type: ignore[no-untyped-call]
    start.record()
    job()
    end.record()
    end.synchronize()
    return float(start.elapsed_time(end))


def compare(gpu: Gpu, rows: list[Row], rounds: int) -> list[tuple[str, str, float, float, float]]:
    """For each row: codec, kernel, milliseconds, and speed and bandwidth relative to the copy."""
    results = []
    for number, (name, _, kernel) in enumerate(rows):
        job = gpu.job(number, kernel)
        pairs = [(milliseconds(gpu.copy), milliseconds(job)) for _ in range(rounds + 1)][1:]
        ratio = statistics.median(copied / ours for copied, ours in pairs)
        share = ratio * gpu.traffic(number, kernel) / (COPY_BYTES * gpu.elements)
        results.append((name, kernel.name, statistics.median(ours for _, ours in pairs), ratio, share))
    return results


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(description="compare generated CUDA kernels with a copy on the GPU")
    parser.add_argument("--elements", type=int, default=25_000_000)
    parser.add_argument("--rounds", type=int, default=15)
    options = parser.parse_args(arguments)
    if not torch.cuda.is_available():
        print("torch finds no CUDA device")
        return 0
    rows = benchmark_rows()
    gpu = Gpu(rows, options.elements)
    print(f"{torch.cuda.get_device_name(0)}, {options.elements} elements of f32")
    print(f"{'codec':16}{'kernel':14}{'ms':>8}{'x copy':>8}{'bandwidth':>11}")
    missed = False
    for name, kernel, time, ratio, share in compare(gpu, rows, options.rounds):
        slow = name.endswith("8bit") and share < TARGET
        missed |= slow
        print(f"{name:16}{kernel:14}{time:8.3f}{ratio:8.2f}{share:11.2f}{f'  target {TARGET}' if slow else ''}")
    gpu.stop()
    return 1 if missed else 0


if __name__ == "__main__":
    sys.exit(main())
