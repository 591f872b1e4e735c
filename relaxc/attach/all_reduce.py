"""Averages gradients with a plain all-reduce: between ZeRO's replicas, and before a named spec has its optimizer."""

from collections.abc import Sequence

import torch
import torch.distributed as dist

from relaxc.base.torch_compat.tensors import copy_each
from relaxc.model.parameters import Gradients, views_like

BUCKET_BYTES = 250 << 20
"""The size at which a bucket is full. Small buckets need more all-reduces, and large buckets need more memory."""


class AllReduce:
    """Averages gradients over the script's `group`. It sends them in `dtype`, by default in their own dtypes."""

    def __init__(
        self, parameters: Sequence[torch.Tensor], group: dist.ProcessGroup, dtype: torch.dtype | None = None
    ) -> None:
        self._order = list(map(id, parameters))
        self._group = group
        self.dtype = dtype
        self._gradients: dict[int, torch.Tensor] = {}

    def ready(self, parameter: torch.Tensor, gradient: torch.Tensor) -> None:
        self._gradients[id(parameter)] = gradient

    @torch.no_grad()
    def finish(self) -> Gradients:
        gradients = [gradient for gradient in map(self._gradients.pop, self._order) if gradient.numel()]
        indices, _ = dist._compute_bucket_assignment_by_size(gradients, [BUCKET_BYTES])  # type: ignore[attr-defined]  # noqa: SLF001 - as DDP does
        for bucket in ([gradients[index] for index in of_bucket] for of_bucket in indices):
            flat = bucket[0].new_empty(sum(map(torch.numel, bucket)))
            copy_each(views_like(flat, bucket), bucket)
            flat = flat.div_(self._group.size()).to(self.dtype or flat.dtype)  # A sum could overflow in fp16.
            dist.all_reduce(flat, group=self._group)
            copy_each(bucket, views_like(flat, bucket))
        return []
