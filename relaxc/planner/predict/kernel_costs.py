"""The time of kernels on one worker."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cache

from relaxc.manifest import CodecPlan
from relaxc.planner.cost.network import CodecCost, LinearCost, Network
from relaxc.protocol.collectives.operations import Kernel
from relaxc.protocol.message_layout import Layout
from relaxc.schedule.plan_schedule import ScheduledBucket

MEMORY_RATE = 4e9
"""Bytes per second that a kernel reads and writes, where no codec was measured. About the copy rate of one core."""
CALL_SECONDS = 2e-6
"""Seconds for each call of a kernel, where no codec was measured."""
UNCOMPRESSED = "exact"
"""The name of uncompressed values in Network.codec_costs."""


@dataclass(frozen=True, slots=True)
class KernelCost:
    """The seconds that a kernel spends on decoding and on encoding."""

    decode: float
    encode: float


@dataclass(frozen=True)
class KernelCosts:
    network: Network

    def codec(self, codec: CodecPlan) -> CodecCost:
        """The measured cost if the network has it, or else an estimate from the bytes that are read and written."""
        return self.network.codec_costs.get(codec.text) or _estimated(codec.layout)

    def route_kernel(self, kernel: Kernel, codec: CodecPlan, elements: int, inputs: int) -> KernelCost:
        """The cost of a route's kernel, which decodes and adds its inputs and may encode the sum."""
        cost = self.codec(codec)
        decodes = 1 if kernel.reads_sum or kernel.checks else inputs
        decode = decodes * cost.decode.at(elements) if inputs else 0.0
        if kernel.decodes or kernel.checks:
            return KernelCost(decode, 0.0)
        return KernelCost(
            decode, cost.encode.at(elements) + (self.elementwise(elements, 2) if kernel.residual else 0.0)
        )

    def elementwise(self, elements: int, operands: int, real_bytes: int = 4) -> float:
        """The cost of elementwise operations, which read or write each operand once and are bound by memory.

        Encoding uncompressed values reads and writes 4 bytes per element, so its cost gives the speed of the memory.
        """
        copy = self.network.codec_costs.get(UNCOMPRESSED, ESTIMATED_COPY).encode
        return copy.fixed + elements * operands * real_bytes * copy.each / 8

    def offload_copies(self, bucket: ScheduledBucket, operands: int = 1) -> float:
        """The cost of copying so many operands of a bucket to the host or to the device; 0 without offload."""
        cost = self.network.offload
        return 0.0 if cost is None else operands * sum(cost.at(p.bytes) for p in bucket.members)


ESTIMATED_COPY = CodecCost(LinearCost(CALL_SECONDS, 8 / MEMORY_RATE), LinearCost(CALL_SECONDS, 8 / MEMORY_RATE))


@cache
def _estimated(layout: Layout) -> CodecCost:
    elements = 1 << 16
    cost = LinearCost(CALL_SECONDS, (4 + layout.bytes_of(elements) / elements) / MEMORY_RATE)
    return CodecCost(cost, cost)
