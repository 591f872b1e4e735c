"""Compares and exchanges values between the replicas of a model, over the script's own process group.

These calls need no plan, so they work with torch's own exchange, and after a plan has failed.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
import torch.distributed as dist

from relaxc.training.comm.collectives import ELEMENTS_PER_MESSAGE, checksum, checksums, in_parts, own_calls
from relaxc.training.model.parameters import gather_over_replica
from relaxc.training.worker.worker import Worker


class Replicas:
    """Makes collective calls over the script's group, with tensors on `device`."""

    def __init__(self, group: dist.ProcessGroup | None, device: torch.device) -> None:
        self._group = group or dist.distributed_c10d._get_default_group()  # noqa: SLF001 - there is no public name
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

    def value_of(self, rank: int, value: Any) -> Any:
        """Return the `value` of `rank`."""
        box = [value if rank == self.rank else None]
        with own_calls(self._group):
            dist.broadcast_object_list(box, dist.get_global_rank(self._group, rank), self._group, self._device)
        return box[0]

    def average(self, flats: Sequence[torch.Tensor], ranks: Sequence[int]) -> None:
        """Replace flat tensors by their means over `ranks`. Only one part at a time needs more memory."""
        dtype = torch.float64 if any(flat.dtype == torch.float64 for flat in flats) else torch.float32
        for part in in_parts(flats, ELEMENTS_PER_MESSAGE):
            total = torch.cat([values.to(self._device, dtype) for _, values in part]).div_(len(ranks))
            if self.rank not in ranks:
                total.zero_()
            with own_calls(self._group):
                dist.all_reduce(total, group=self._group)
            _write(part, total)

    def copy_from(self, rank: int, flats: Sequence[torch.Tensor]) -> None:
        """Replace flat tensors by their bits on `rank`."""
        for part in in_parts([flat.view(torch.uint8) for flat in flats], ELEMENTS_PER_MESSAGE):
            raw = torch.cat([values.to(self._device) for _, values in part])
            with own_calls(self._group):
                dist.broadcast(raw, dist.get_global_rank(self._group, rank), self._group)
            _write(part, raw)


def _write(part: Sequence[tuple[int, torch.Tensor]], joined: torch.Tensor) -> None:
    for (_, target), values in zip(part, torch.split(joined, [len(target) for _, target in part]), strict=True):
        target.copy_(values)


def first_nonempty(text: str, worker: Worker, group: dist.ProcessGroup | None) -> str:
    """Gather `text` from all processes, and return the first text that is not empty. Collective.

    With a sharded model, `group` connects only the ranks that have the same shard, so the shards gather afterwards.
    """
    parameters = worker.runner.checked.parameters
    replicas = Replicas(group, parameters.device)
    (has_text,) = replicas.gather([bool(text)])
    if any(has_text):
        text = replicas.value_of(has_text.index(True), text)
    return next(filter(None, gather_over_replica(text, parameters)), "")
