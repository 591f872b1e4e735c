"""Compares generated CUDA kernels with a copy of the same tensor on the same GPU.

The speed and the bandwidth are relative to the copy, and are medians over rounds. The check of GPUs runs this file with
two arguments: the number of elements in the tensor, and a JSON file for the results.
"""

import json
import statistics
import sys
from pathlib import Path
from typing import Any

import torch

from benchmarks.step_time.kernels.calls import KERNELS, Callbacks, lowered
from benchmarks.support.timing import Job, rounded
from relaxc.build.kernels import build_cubin
from relaxc.build.runtime_library import load_runtime
from relaxc.compiler.codegen.cuda import emit_cuda
from relaxc.compiler.codegen.exchange_kernels import build_kernel
from relaxc.compiler.ir.program import Codec
from relaxc.plan.routes import Kernel
from relaxc.worker.setup.kernel_loading import _launch

ELEMENTS, ROUNDS = 25_000_000, 15
COPY_BYTES = 8
"""Bytes that a copy of f32 reads and writes for each element."""
Row = tuple[str, Codec, Kernel]


def benchmark_rows() -> list[Row]:
    kernels = [KERNELS[name] for name in ("encode", "encode_with_feedback", "decode")]
    codecs = ("bf16", "8bit", "fitted(4)", "fitted(3)")  # the autotuner takes one of the last two
    return [(codec, lowered(codec), kernel) for codec in codecs for kernel in kernels]


class Gpu:
    """The first GPU with the kernels of `rows` and tensors for them."""

    def __init__(self, rows: list[Row], elements: int) -> None:
        self.device, self.elements, self.runtime = torch.device("cuda", 0), elements, load_runtime()
        kernels = [build_kernel(f"bench_{n}", codec, kernel, "f32") for n, (_, codec, kernel) in enumerate(rows)]
        source, launches = emit_cuda(kernels)
        architecture = "sm_{}{}".format(*torch.cuda.get_device_capability(0))
        image = build_cubin(source, architecture).read_bytes()
        plans = [self.runtime.LaunchPlan(**_launch(launch)) for launch in launches]
        library = self.runtime.DeviceLibrary(self.runtime.Driver(), self.device, image, plans)
        self.operations = self.runtime.Engine(self.runtime.Channel(), 0, 1, 1, None, Callbacks(), device=library)
        self.message_bytes = [codec.layout.bytes_of(elements) for _, codec, _ in rows]
        self.tensor, residual = torch.randn(2, elements, device=self.device)
        short = residual.bfloat16()
        self.residuals = [short if codec.layout.has_bf16_residuals("f32") else residual for _, codec, _ in rows]
        self.decoded = torch.zeros(elements, device=self.device)
        self.message = torch.zeros(elements * 5, dtype=torch.uint8, device=self.device)
        self.names = [tuple(o.name for o in kernel.operands) for kernel in kernels]

    def job(self, number: int, kernel: Kernel) -> Job:
        tensors = {"value": self.decoded if kernel.decodes else self.tensor, "residual": self.residuals[number]}
        operands = [self.runtime.Operand("buffer", tensors[name], 0) for name in self.names[number]]
        segment = self.runtime.Segment(0, 0, self.elements, operands)
        inputs, output = ([self.message], None) if kernel.decodes else ([], self.message)
        call: Any = self.operations.call(f"bench_{number}", "bench", [segment], inputs, output)
        return lambda: call.run(0, [0.01] * 4)

    def traffic(self, number: int, kernel: Kernel) -> int:
        """The bytes that a kernel reads and writes: its message, the tensor once, a residual twice."""
        return self.message_bytes[number] + self.tensor.nbytes + 2 * kernel.residual * self.residuals[number].nbytes

    def copy(self) -> object:
        return self.decoded.copy_(self.tensor)

    def stop(self) -> None:
        self.operations.stop()


def milliseconds(job: Job) -> float:
    start, end = (torch.cuda.Event(enable_timing=True) for _ in range(2))  # type: ignore[no-untyped-call]
    start.record()
    job()
    end.record()
    end.synchronize()
    return float(start.elapsed_time(end))


def compare_with_copy(elements: int = ELEMENTS) -> list[dict[str, Any]]:
    """Return the milliseconds of each kernel, and its speed and bandwidth relative to the copy."""
    rows, results = benchmark_rows(), []
    gpu = Gpu(rows, elements)
    for number, (codec, _, kernel) in enumerate(rows):
        job = gpu.job(number, kernel)
        pairs = [(milliseconds(gpu.copy), milliseconds(job)) for _ in range(ROUNDS + 1)][1:]
        speed = statistics.median(copied / ours for copied, ours in pairs)
        figures = {
            "milliseconds": statistics.median(ours for _, ours in pairs),
            "speed": speed,
            "bandwidth": speed * gpu.traffic(number, kernel) / (COPY_BYTES * elements),
        }
        results.append({"codec": codec, "kernel": kernel.name, **{name: rounded(x) for name, x in figures.items()}})
    gpu.stop()
    return results


if __name__ == "__main__":
    Path(sys.argv[2]).write_text(json.dumps(compare_with_copy(int(sys.argv[1]))))
