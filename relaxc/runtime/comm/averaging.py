"""Averages the replicas for `consensus()`, broadcasts the model of rank 0, and checks that replicas are equal."""

from __future__ import annotations

import hashlib
import warnings
from collections.abc import Iterable, Iterator, Sequence

import torch
from torch import nn

from relaxc.errors import ExchangeError
from relaxc.runtime.comm.process_groups import ProcessGroups
from relaxc.runtime.model.sharded_parameter import local_part

ELEMENTS_PER_MESSAGE = 1 << 22


class Consensus:
    """Replaces the weights and buffers of a model by their averages over the workers, and restores them.

    `local` are the parameters that differ between workers. Calls may be nested.
    """

    def __init__(self, model: nn.Module, local: Sequence[torch.Tensor], groups: ProcessGroups) -> None:
        self._model, self._local = model, local
        self.groups = groups
        """The process groups of the workers that take part."""
        self._saved: list[tuple[torch.Tensor, torch.Tensor]] = []
        self._warned_of_shapes = False
        self.depth = 0

    def enter(self, averages: bool = True) -> None:
        """Average the replicas, unless `averages` is False. If this raises an exception, the weights are as before."""
        if averages and self.depth == 0 and self.groups.workers > 1:
            try:
                self._average()
            except BaseException:
                self._restore()
                raise
        self.depth += 1

    def leave(self) -> None:
        """Restore this worker's own weights and buffers."""
        self.depth -= 1
        if self.depth == 0:
            self._restore()

    def _average(self) -> None:
        """Average floating-point and complex tensors. Take others, such as counters, from rank 0."""
        buffers = self._equal_shapes([(name, b) for name, b in self._model.named_buffers() if b.numel()])
        averaged = [t.detach() for t in self._local if t.numel()] + [b for b in buffers if _has_mean(b)]
        others = [b for b in buffers if not _has_mean(b)]
        self._saved = [(t, t.clone()) for t in (*averaged, *others)]
        with torch.no_grad():
            average(averaged, self.groups)
            broadcast(others, 0, self.groups)

    def _equal_shapes(self, buffers: Sequence[tuple[str, torch.Tensor]]) -> list[torch.Tensor]:
        """Leave out buffers whose shapes differ between workers, such as caches that grow with the input."""
        facts = self.groups.gather([(name, str(buffer.dtype), list(buffer.shape)) for name, buffer in buffers])
        common = [fact for fact in facts[0] if all(fact in other for other in facts)]
        different = sorted({name for worker in facts for name, *shape in worker if [name, *shape] not in common})
        if different and not self._warned_of_shapes:
            self._warned_of_shapes = True
            warnings.warn(
                f"the shape of buffer {different[0]} differs between workers, so consensus() leaves it as it is",
                stacklevel=6,
            )
        return [buffer for name, buffer in buffers if name not in different]

    def _restore(self) -> None:
        with torch.no_grad():
            for tensor, value in self._saved:
                tensor.copy_(value)
        self._saved = []


def _has_mean(tensor: torch.Tensor) -> bool:
    return tensor.is_floating_point() or tensor.is_complex()


def average(tensors: Sequence[torch.Tensor], groups: ProcessGroups) -> None:
    """Replace `tensors` by their means over the workers. Collective.

    The sums are computed in f64, so tensors that are equal on all workers keep their exact bits. The exception are f64
    tensors, whose last bit may change.
    """
    real = [torch.view_as_real(t) if t.is_complex() else t for t in tensors]
    for batch in _batches(real):
        flat = torch.cat([t.reshape(-1).double() for t in batch]).cpu()  # Gloo needs CPU tensors
        groups.collective(groups.control.allreduce, [flat])
        flat /= groups.workers
        for tensor, mean in zip(batch, torch.split(flat, [t.numel() for t in batch]), strict=True):
            tensor.copy_(mean.view(tensor.shape))


def _batches(tensors: Sequence[torch.Tensor]) -> Iterator[list[torch.Tensor]]:
    """Group tensors so that each message but the last has at least ELEMENTS_PER_MESSAGE elements."""
    batch: list[torch.Tensor] = []
    elements = 0
    for tensor in tensors:
        batch.append(tensor)
        elements += tensor.numel()
        if elements >= ELEMENTS_PER_MESSAGE:
            yield batch
            batch, elements = [], 0
    if batch:
        yield batch


def broadcast(tensors: Sequence[torch.Tensor], rank: int, groups: ProcessGroups) -> None:
    """Replace `tensors` by those of worker `rank`. Collective.

    Many tensors travel in one message: over a long link each message takes a round trip.
    """
    for batch in _batches([t for t in tensors if t.numel()]):
        parts = [bytes_of(t) for t in batch]
        raw = torch.cat(parts)
        groups.collective(groups.control.broadcast, raw, rank)
        if groups.rank != rank:
            for tensor, part in zip(batch, torch.split(raw, [p.numel() for p in parts]), strict=True):
                _set_bytes(tensor, part.clone())  # The slice may not be aligned for the tensor's dtype.


def broadcast_model(model: nn.Module, groups: ProcessGroups) -> None:
    """Replace all parameters and buffers by those of rank 0. Collective."""
    with torch.no_grad():
        broadcast(tensors_of(model), 0, groups)


def digest(tensors: Iterable[torch.Tensor]) -> str:
    """A hash of the values. Tensors with equal digests need not be sent."""
    result = hashlib.sha256()
    for tensor in tensors:
        result.update(bytes_of(tensor).numpy().data)
    return result.hexdigest()


def tensors_of(model: nn.Module) -> list[torch.Tensor]:
    """All parameters, or this rank's parts of them, and all buffers."""
    return [*(local_part(p.data) for p in model.parameters()), *model.buffers()]


def bytes_of(tensor: torch.Tensor) -> torch.Tensor:
    """The tensor as u8 on the CPU, since Gloo does not support all dtypes. It may share the tensor's memory."""
    dense = tensor.detach().contiguous()
    flat = dense.as_strided((dense.numel(),), (1,))  # a tensor of one element may have any stride
    return flat.view(torch.uint8).cpu()


def _set_bytes(tensor: torch.Tensor, raw: torch.Tensor) -> None:
    tensor.detach().copy_(raw.view(tensor.dtype).reshape(tensor.shape))


INTEGERS = {1: torch.uint8, 2: torch.int16, 4: torch.int32, 8: torch.int64}
"""The integer type for each size of an element in bytes."""


def checksum(tensors: Sequence[torch.Tensor]) -> torch.Tensor:
    """The sum of the bits of all tensors as integers, modulo 2^64: i64, on the CPU."""
    return torch.stack([_integers(t.detach()).sum(dtype=torch.int64) for t in tensors]).sum().cpu()


def _integers(tensor: torch.Tensor) -> torch.Tensor:
    return tensor.contiguous().reshape(-1).view(INTEGERS[tensor.element_size()])


def fingerprint(tensors: Sequence[torch.Tensor]) -> torch.Tensor:
    """Two checksums of the bits of each tensor: i64[tensors, 2], on the CPU."""
    return torch.stack([_fingerprint(t.detach()) for t in tensors]).cpu()


def _fingerprint(tensor: torch.Tensor) -> torch.Tensor:
    """The sum of the elements as integers, and their sum weighted by position, both modulo 2^64."""
    integers = _integers(tensor).to(torch.int64)
    positions = torch.arange(1, integers.numel() + 1, dtype=torch.int64, device=integers.device)
    return torch.stack([integers.sum(), (integers * positions).sum()])


def check_replicas(
    names: Sequence[str], tensors: Sequence[torch.Tensor], groups: ProcessGroups, iteration: int
) -> None:
    """Check that `tensors` are equal on all workers. Collective.

    Raises ExchangeError RX0605 on every worker, with the first name in `names` whose tensor differs.
    """
    checksums = groups.gather_tensors(fingerprint(tensors))
    for number, name in enumerate(names):
        for rank, checksum in enumerate(checksums):
            if not torch.equal(checksum[number], checksums[0][number]):
                raise ExchangeError(
                    "RX0605",
                    f"replicas differ after iteration {iteration}: "
                    f"parameter {name} of rank {rank} is not equal to that of rank 0",
                    "look for code that changes weights, gradients or the learning rate on some workers only",
                )
