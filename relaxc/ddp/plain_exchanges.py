"""The exchanges that the wrapper makes as DDP does: without the plan, and over the script's own process group."""

from __future__ import annotations

from collections.abc import Sequence

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.utils import _verify_param_shape_across_processes

from relaxc.ddp.arguments import ignored_names
from relaxc.errors import ExchangeError
from relaxc.log import advise
from relaxc.runtime.comm.averaging import checksum, checksums, differing
from relaxc.runtime.comm.user_calls import own_calls
from relaxc.runtime.loop.hooks import after_backward
from relaxc.runtime.model.plain_tensors import plain_parts

BROADCAST_BUCKET_BYTES = 250 << 20
"""The size of the buckets in which DDP broadcasts tensors."""


def refuse_workers_with_ddp(module: nn.Module, group: dist.ProcessGroup) -> None:
    """Raises ExchangeError (RX0601) if a worker wraps its model in torch's class."""
    # DDP begins with an all-gather of the number of parameters. relaxc sends -1 in it, as Gloo aborts if calls differ.
    own = torch.tensor([-1], device=next(module.parameters()).device)
    numbers = [torch.empty_like(own) for _ in range(group.size())]
    dist.all_gather(numbers, own, group)
    for rank in (rank for rank, number in enumerate(numbers) if number != own):
        raise ExchangeError(
            "RX0601", f"rank {rank} uses torch's DistributedDataParallel, and rank {group.rank()} uses relaxc",
            "put `relaxc run` before the command on each machine",
        )  # fmt: skip


def broadcast_weights(module: nn.Module, group: dist.ProcessGroup, with_buffers: bool) -> int:
    """Give all workers the weights of rank 0, and return the size of the broadcast in bytes.

    Equal tensors are not sent, to save minutes on a slow link.
    """
    parameters, ignored = list(module.parameters()), ignored_names(module)
    named = [*module.named_parameters(), *(module.named_buffers() if with_buffers else ())]
    tensors = [tensor for name, tensor in named if name not in ignored]

    def gather(own: torch.Tensor) -> list[torch.Tensor]:
        gathered = [torch.empty_like(own, device=parameters[0].device) for _ in range(group.size())]
        dist.all_gather(gathered, own.to(parameters[0].device), group)
        return gathered

    sums = checksums(tensors)
    if len({int(total) for total in gather(checksum([sums]).view(1))}) == 1:
        return 0
    _verify_param_shape_across_processes(group, [*parameters])
    return _broadcast(differing(tensors, gather(sums)), group)


def broadcast_buffers(module: nn.Module, group: dist.ProcessGroup) -> int:
    """Give all workers the persistent buffers of rank 0, and return their size in bytes.

    Other buffers are constants or caches, such as masks.
    """
    ignored, buffers = ignored_names(module), []
    for name, buffer in module.named_buffers():
        path, _, key = name.rpartition(".")
        if name not in ignored and key not in module.get_submodule(path)._non_persistent_buffers_set:  # noqa: SLF001
            buffers.append(buffer)
    return _broadcast(buffers, group)


def _broadcast(tensors: Sequence[torch.Tensor], group: dist.ProcessGroup) -> int:
    """Give all workers the values of rank 0, and return their size in bytes."""
    # Autograd must not see the write, since an earlier forward pass may have saved a buffer for its backward pass.
    parts = [part for tensor in tensors for part in plain_parts(tensor)]
    parts = [part.view(torch.uint8) if part.element_size() == 1 else part for part in parts]  # Gloo has no float8
    if parts:
        with own_calls(group):
            dist._broadcast_coalesced(group, parts, BROADCAST_BUCKET_BYTES, 0)  # type: ignore[attr-defined]  # noqa: SLF001
    return sum(part.nbytes for part in parts)


class PlainAverage:
    """Averages the gradients at the end of backward(), as long as no optimizer exists that a plan could follow."""

    def __init__(self, module: nn.Module, group: dist.ProcessGroup) -> None:
        self.require_backward_grad_sync = True
        self.bytes_sent = 0
        self._group = group
        self._parameters = [p for p in module.parameters() if p.requires_grad]
        hook = after_backward(self._average)
        self._handles = [p.register_post_accumulate_grad_hook(hook) for p in self._parameters]  # type: ignore[no-untyped-call]

    def detach(self) -> None:
        for handle in self._handles:
            handle.remove()

    @torch.no_grad()
    def _average(self) -> None:
        if not self.require_backward_grad_sync:
            return
        self.require_backward_grad_sync = False  # each forward pass permits one exchange
        if self._group.rank() == 0:
            advise(
                "no torch.optim.Optimizer has the model's parameters yet. Until one does, the spec has no effect, and "
                "gradients are averaged in full precision"
            )
        gradients = [torch.zeros_like(p) if p.grad is None else p.grad for p in self._parameters]
        used = torch.tensor([p.grad is not None for p in self._parameters], device=gradients[0].device)
        flat = torch.cat([*(gradient.reshape(-1) for gradient in gradients), used]) / self._group.size()
        dist.all_reduce(flat, group=self._group)
        self.bytes_sent += 2 * flat.nbytes * (self._group.size() - 1) // self._group.size()
        *means, shares = torch.split(flat, [*(gradient.numel() for gradient in gradients), len(used)])
        for parameter, gradient, mean, share in zip(self._parameters, gradients, means, shares.tolist(), strict=True):
            if share:
                parameter.grad = gradient.copy_(mean.view_as(gradient))
