"""The time of kernels and messages on the processor of one worker."""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import cache

from relaxc.manifest import CodecPlan
from relaxc.planner.cost.network import LinearCost, Network
from relaxc.planner.profile.profile import Profile
from relaxc.protocol.collectives.operations import Kernel
from relaxc.protocol.message_layout import Layout
from relaxc.schedule.plan_schedule import ScheduledBucket

CORES = 2
"""The cores of a worker, unless they are known: one for the training loop and one for the exchange."""


@dataclass(frozen=True)
class Processor:
    """The processor that runs the kernels of a worker."""

    kernel: LinearCost
    """A call of a kernel, by the bytes that it reads and writes."""
    message: LinearCost
    """The processor time that the sender and the receiver each spend on a message, for copies and system calls."""
    cores: int = CORES
    """With one core, computation, kernels and messages take turns."""


CPU = Processor(LinearCost(2e-6, 1 / 8e9), LinearCost(30e-6, 0.5e-9))
"""The rates are fitted to the results of benchmarks/steps/processor_time.py."""
GPU = Processor(LinearCost(7e-6, 1 / 600e9), LinearCost(0.0, 0.0))
"""The rates are estimates for a recent card. Messages cost the card no time."""


def processor_of(profile: Profile, network: Network, cores: int = CORES) -> Processor:
    """Return the processor of a worker with this profile. With offload it is the CPU, and the model takes no core."""
    if profile.device != "cuda":
        return replace(CPU, cores=cores)
    return GPU if network.offload is None else replace(CPU, cores=cores + 1)


@dataclass(frozen=True, slots=True)
class KernelCost:
    """The seconds that a kernel spends on decoding and on encoding."""

    decode: float
    encode: float


@dataclass(frozen=True)
class KernelCosts:
    """Estimates the seconds of kernels from their bytes. It assumes that the memory's bandwidth limits each kernel."""

    processor: Processor
    offload: LinearCost | None

    def coding(self, codec: CodecPlan, elements: int) -> float:
        """The cost of encoding a message, or of decoding one."""
        return self.processor.kernel.at(elements * _bytes_of_an_element(codec.layout))

    def route_kernel(self, kernel: Kernel, codec: CodecPlan, elements: int, inputs: int) -> KernelCost:
        """The cost of a route's kernel, which decodes and adds its inputs and may encode the sum."""
        cost = self.coding(codec, elements)
        decode = cost * (min(inputs, 1) if kernel.checks else inputs)
        if kernel.decodes or kernel.checks:
            return KernelCost(decode, 0.0)
        return KernelCost(decode, cost + (self.elementwise(elements, 2) if kernel.residual else 0.0))

    def elementwise(self, elements: int, operands: int, real_bytes: int = 4) -> float:
        """The cost of elementwise operations, which read or write each operand once."""
        return self.processor.kernel.at(elements * operands * real_bytes)

    def offload_copies(self, bucket: ScheduledBucket, operands: int = 1) -> float:
        """The cost of copying so many operands of a bucket to the host or to the device; 0 without offload."""
        return 0.0 if self.offload is None else operands * sum(self.offload.at(p.bytes) for p in bucket.members)


@cache
def _bytes_of_an_element(layout: Layout) -> float:
    """The bytes of an element in f32 and in its message."""
    elements = 1 << 16
    return 4 + layout.bytes_of(elements) / elements
