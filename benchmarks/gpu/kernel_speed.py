"""Compares generated CUDA kernels with a copy of the same tensor on the same GPU, and prints a line of JSON for each.

The command's argument is the number of elements. The tensor has heavy tails, as gradients do.
"""

import json
import statistics
import sys
from collections.abc import Iterator
from typing import Any, NamedTuple

import torch

from benchmarks.step_time.kernels.calls import KERNELS, SCALARS, Callbacks, lowered
from benchmarks.support.timing import Job, rounded
from relaxc.build.kernels import architecture_for, build_cubin
from relaxc.build.runtime_library import load_runtime
from relaxc.compiler.codegen.cuda import emit_cuda
from relaxc.compiler.codegen.exchange_kernels import build_kernel
from relaxc.compiler.codegen.kernel_ir import BlockKernel
from relaxc.plan.equilibration import Stack, stack_operand
from relaxc.plan.routes import Kernel
from relaxc.worker.setup.kernel_loading import _launch

SAMPLES = 15
COPY_BYTES = 8
"""Bytes that a copy of f32 reads and writes for each element."""
CACHE_BYTES = 256 << 20
"""More than the L2 cache of any GPU."""
COLUMNS = 768
"""The tensor has rows of this length, for the scales."""
CODECS = ("bf16", "8bit", "4bit", "1bit", "fitted(1.5)", "fitted(2.5)", "fitted(4)")
OF_DEFAULT_PLANS = ("fitted(1.5)", "fitted(2.5)", "fitted(4)")
AVERAGE = Kernel("reduce_keep", "many", averages=True, residual=True, owner=True)
WORKERS = 2
"""The messages that AVERAGE decodes."""


class Case(NamedTuple):
    """A kernel of a codec. In a default plan, it caps the feedback and applies the scales of `equilibrate`."""

    codec: str
    name: str
    is_of_default_plan: bool = False

    @property
    def kernel(self) -> Kernel:
        return AVERAGE if self.name == "average" else KERNELS[self.name]

    def build(self, symbol: str) -> BlockKernel:
        is_capped = has_scales = self.is_of_default_plan
        return build_kernel(symbol, lowered(self.codec), self.kernel, "f32", is_capped, has_scales)


CASES = [
    *(Case(codec, name) for codec in CODECS for name in ("encode_with_feedback", "encode", "decode")),
    *(Case(codec, name, True) for codec in OF_DEFAULT_PLANS for name in ("encode_with_feedback", "average", "decode")),
]
"""Each kernel that decodes comes after one that has written its message."""


class Gpu:
    """The first GPU, with the kernels of `cases` and with tensors for them."""

    def __init__(self, cases: list[Case], elements: int) -> None:
        self.elements, self.runtime, device = elements, load_runtime(), torch.device("cuda", 0)
        self.kernels = {case: case.build(f"bench_{number}") for number, case in enumerate(cases)}
        source, launches = emit_cuda(list(self.kernels.values()))
        image = build_cubin(source, architecture_for(torch.cuda.get_device_capability(0))).read_bytes()
        plans = [self.runtime.LaunchPlan(**_launch(launch)) for launch in launches]
        library = self.runtime.DeviceLibrary(self.runtime.Driver(), device, image, plans)
        self.engine = self.runtime.Engine(self.runtime.Channel(), 0, WORKERS, 1, None, Callbacks(), device=library)
        torch.manual_seed(0)
        self.tensor = torch.randn(elements, device=device) * torch.randn(elements, device=device).mul_(0.5).exp_()
        self.decoded, rows = torch.zeros_like(self.tensor), -(-elements // COLUMNS)
        self.operands = {
            "residual": torch.zeros(elements, dtype=torch.bfloat16, device=device),
            "stack": torch.tensor(stack_operand(Stack(1, rows, COLUMNS), 0), device=device),
            "factors": torch.ones(rows + COLUMNS, dtype=torch.bfloat16, device=device),
        }
        self.message, self.mean = torch.zeros(2, -(-elements // 8) * 32, dtype=torch.uint8, device=device)

    def job(self, case: Case) -> Job:
        """Return a call of a kernel, and clear the residual."""
        built, kernel = self.kernels[case], case.kernel
        tensors = self.operands | {"value": self.decoded if kernel.decodes else self.tensor}
        tensors["residual"].zero_()
        operands = [self.runtime.Operand("buffer", tensors[operand.name], 0) for operand in built.operands]
        segment = self.runtime.Segment(0, 0, self.elements, operands)
        inputs = [self.message] * {"none": 0, "one": 1, "many": WORKERS}[kernel.inputs]
        output = None if kernel.decodes else self.mean if inputs else self.message
        call: Any = self.engine.call(built.symbol, "bench", [segment], inputs, output)
        return lambda: call.run(0, SCALARS)

    def traffic(self, case: Case) -> int:
        """The bytes that a kernel reads and writes: its messages and the tensor once, and a residual twice."""
        kernel, message = case.kernel, lowered(case.codec).layout.bytes_of(self.elements)
        others = WORKERS * message if kernel.inputs == "many" else self.tensor.nbytes
        return message + others + 2 * kernel.residual * self.operands["residual"].nbytes


def milliseconds(job: Job, samples: int = SAMPLES) -> float:
    """Return the median time of a call on the GPU, with a cold cache.

    All samples are queued, each behind the clearing of the cache. So the GPU never waits for the host's launch.
    """
    cache = torch.empty(CACHE_BYTES, dtype=torch.uint8, device="cuda")
    events = [[torch.cuda.Event(enable_timing=True) for _ in range(2)] for _ in range(samples)]
    job()  # The first call copies its arguments to the GPU.
    for start, end in events:
        cache.zero_()
        start.record()
        job()
        end.record()
    torch.cuda.synchronize()
    return statistics.median(start.elapsed_time(end) for start, end in events)


def compare_with_copy(elements: int) -> Iterator[dict[str, Any]]:
    """Yield the milliseconds of each kernel, and its speed and bandwidth relative to the copy."""
    gpu = Gpu(CASES, elements)
    copy = milliseconds(lambda: gpu.decoded.copy_(gpu.tensor))
    for case in CASES:
        own = milliseconds(gpu.job(case))
        figures = {"milliseconds": own, "speed": copy / own}
        figures["bandwidth"] = figures["speed"] * gpu.traffic(case) / (COPY_BYTES * elements)
        names = {"codec": case.codec, "kernel": case.name, "is_of_default_plan": case.is_of_default_plan}
        yield names | {name: rounded(figure) for name, figure in figures.items()}
    gpu.engine.stop()


if __name__ == "__main__":
    for row in compare_with_copy(int(sys.argv[1])):
        print(json.dumps(row), flush=True)
