"""Averages the gradients of ZeRO's replicas while no plan does so: before a switch, and after a plan has failed."""

from __future__ import annotations

from collections.abc import Sequence

import torch
import torch.distributed as dist

from relaxc.choice.timer import StepTimer

BUCKET_BYTES = 250 << 20
"""The size at which a bucket is full. Small buckets need more all-reduces, and large buckets need more memory."""


class AllReduce:
    """Averages gradients with torch.distributed. It implements the protocol `TorchExchange`."""

    name = "torch's all-reduce"
    bucket_bytes = 0

    def __init__(self, peers: dist.ProcessGroup, dtype: torch.dtype) -> None:
        """`dtype` is the dtype in which DeepSpeed would send the gradients."""
        self._dtype = dtype
        self._peers = peers
        self._timer: StepTimer | None = None

    def average(self, gradients: Sequence[torch.Tensor]) -> None:
        """Replace flat gradients by their mean."""
        assert self._timer is not None
        self._timer.count_pass()
        filled = [gradient for gradient in gradients if gradient.numel()]
        numbers, _ = dist._compute_bucket_assignment_by_size(filled, [BUCKET_BYTES])  # type: ignore[attr-defined]  # noqa: SLF001 - as DDP does
        for bucket in ([filled[number] for number in of_bucket] for of_bucket in numbers):
            joined = torch.cat(bucket).div_(self._peers.size()).to(self._dtype)  # A sum could overflow in fp16.
            self._timer.begin_wait()
            dist.all_reduce(joined, group=self._peers)
            self._timer.end_wait()
            for gradient, mean in zip(bucket, joined.split(list(map(len, bucket))), strict=True):  # type: ignore[no-untyped-call]
                gradient.copy_(mean)

    def mark_waits(self, timer: StepTimer) -> None:
        self._timer = timer

    def obstacle(self) -> str:
        return ""

    def stop(self) -> None:
        pass

    def resume(self) -> None:
        pass
