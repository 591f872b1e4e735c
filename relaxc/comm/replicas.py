"""Compares values between the replicas of a model, over the script's own process group.

These calls need no plan, so they also work while torch synchronizes the gradients.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from zlib import crc32

import torch
import torch.distributed as dist

from relaxc.base.torch_compat.distributed import default_group
from relaxc.comm import progress
from relaxc.comm.collectives import ELEMENTS_PER_MESSAGE, checksum, checksums, in_parts, own_calls
from relaxc.comm.failure_detector import host_id
from relaxc.plan.schedule.mean_bytes import broadcast_bytes


class Replicas:
    """Makes collective calls over the script's group, with tensors on `device`."""

    def __init__(self, group: dist.ProcessGroup | None, device: torch.device) -> None:
        self._group = group or default_group()
        self._device = device
        self.rank, self.size = self._group.rank(), self._group.size()

    def gather(self, numbers: Sequence[int]) -> list[tuple[int, ...]]:
        """Return for each of `numbers` its value on each rank."""
        if not numbers:
            return []
        own = torch.tensor(numbers, dtype=torch.int64, device=self._device)
        rows = [torch.empty_like(own) for _ in range(self.size)]
        with own_calls(self._group):
            dist.all_gather(rows, own, self._group)
        return list(zip(*(row.tolist() for row in rows), strict=True))

    def are_equal(self, tensors: Sequence[torch.Tensor]) -> bool:
        """Whether all ranks have the same `tensors`. The ranks may have different numbers of tensors."""
        (totals,) = self.gather([int(checksum(tensors))])
        return len(set(totals)) == 1

    def differences(self, tensors: Sequence[torch.Tensor]) -> list[bool]:
        """Return for each of `tensors` whether it differs between the ranks."""
        return [len(set(sums)) > 1 for sums in self.gather(checksums(tensors).tolist())]

    @contextmanager
    def copying(self, tensors: Sequence[torch.Tensor]) -> Iterator[None]:
        """Count and show the block's broadcast of `tensors` from rank 0. On one host, each rank counts as a host."""
        (hosts,) = self.gather([crc32(host_id().encode())])
        per_host = hosts.count(hosts[0]) if len(set(hosts)) > 1 else 1
        has_nccl = f"{self._device.type}:nccl" in dist.get_backend_config(self._group)
        sent = broadcast_bytes(sum(tensor.nbytes for tensor in tensors), self.size, per_host, has_nccl)
        progress.copied_bytes += sent * (self.rank == 0)
        with own_calls(self._group), progress.showing_progress(progress.SENDS_WEIGHTS, sent, self.rank == 0):
            yield

    def copy_from_rank_0(self, flats: Sequence[torch.Tensor]) -> None:
        """Replace flat tensors by their bits on rank 0."""
        with self.copying(flats):
            for part in in_parts([flat.view(torch.uint8) for flat in flats], ELEMENTS_PER_MESSAGE):
                raw = torch.cat([values.to(self._device) for _, values in part])
                dist.broadcast(raw, dist.get_global_rank(self._group, 0), self._group)
                for (_, target), values in zip(part, torch.split(raw, [len(each) for _, each in part]), strict=True):
                    target.copy_(values)
