"""Remembers enough about a bucket that is sent tentatively to check its gradients later, and to undo the exchange."""

from __future__ import annotations

import torch

from relaxc.runtime.exchange.buffers import HOST
from relaxc.runtime.exchange.kernel_calls import BoundBucket


class TentativeBucket:
    """Made just before the bucket is encoded. It holds a copy of the bucket's residuals in host memory."""

    def __init__(self, bucket: BoundBucket) -> None:
        self._bucket = bucket
        self._checksums: torch.Tensor | None = _checksums(bucket)
        residuals = (flat.tensor for residual in bucket.memory.residuals for flat in (residual.worker, residual.owner))
        self._residuals = [(tensor, tensor.to(HOST, non_blocking=True, copy=True)) for tensor in residuals]

    def is_valid(self) -> bool:
        """Whether the exchange was not undone, and the gradients have not changed since they were sent."""
        return self._checksums is not None and torch.equal(self._checksums, _checksums(self._bucket))

    def undo(self) -> None:
        """Restore the residuals. No exchange of the bucket may be in flight."""
        self._checksums = None
        for tensor, before in self._residuals:
            tensor.copy_(before, non_blocking=True)


def _checksums(bucket: BoundBucket) -> torch.Tensor:
    """The sum of the bits of each gradient, on its device. Version counters would miss changes through `.data`."""
    missing = next(iter(bucket.sources.values())).local.new_zeros((), dtype=torch.int64)
    gradients = (source.grad for source in bucket.sources.values())
    return torch.stack([missing if gradient is None else _as_integers(gradient).sum() for gradient in gradients])


def _as_integers(tensor: torch.Tensor) -> torch.Tensor:
    """The bits of a tensor, as 64-bit integers if possible, which are added without a conversion.

    Elements of 64 bits are split, since an even number of changed signs would cancel in their sum.
    """
    raw = tensor.detach().contiguous().as_strided((tensor.numel(),), (1,)).view(torch.uint8)
    is_wide = tensor.element_size() < 8 and raw.numel() % 8 == raw.storage_offset() % 8 == 0
    return raw.view(torch.int64 if is_wide else torch.int16)
