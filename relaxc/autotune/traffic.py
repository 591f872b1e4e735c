"""Measures the uncompressed communication volume and the replica layout, from which `Workload` predicts a step."""

from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from zlib import crc32

import msgspec
import torch
import torch.distributed as dist

from relaxc.autotune.times import TypicalStep
from relaxc.base.torch_compat.sharded_parameter import local_shard
from relaxc.comm.failure_detector import host_id
from relaxc.comm.replicas import Replicas
from relaxc.model.parameters import device_for
from relaxc.plan.parameters import Parameter
from relaxc.plan.schedule.hosts_as_workers import Placement
from relaxc.plan.schedule.mean_bytes import all_reduce_bytes, broadcast_bytes
from relaxc.predict.cost_model import Candidate, Workload, added_kernel_seconds


@dataclass(frozen=True)
class ReplicaLayout:
    """How the replicas of a model are spread over the hosts."""

    replicas: int
    hosts: int
    """The number of hosts among which a gradient is averaged. On a single host, the number of replicas."""
    shards: int
    """The number of this host's processes that send different shards."""
    has_nccl: bool
    has_direct_link: bool = False
    """Whether another replica runs on this host, and NCCL may reach its GPU through NVLink or PCIe peer-to-peer."""
    placement: Placement | None = None
    """The host of each replica."""

    def torch_bytes(self, gradient_bytes: int) -> float:
        """Return the bytes that leave this host if torch all-reduces `gradient_bytes` of each shard."""
        return all_reduce_bytes(self.shards * gradient_bytes, self.replicas, self.hosts, self.has_nccl)

    def broadcast_bytes(self, buffer_bytes: int) -> float:
        """Return the bytes that leave the host of rank 0 if DDP broadcasts `buffer_bytes`."""
        return broadcast_bytes(buffer_bytes, self.replicas, self.replicas // self.hosts, self.has_nccl)


def find_layout(group: dist.ProcessGroup, device: torch.device, shards: int) -> ReplicaLayout:
    """Find the hosts of the replicas of `group`. Each replica has `shards` processes. Collective for this group."""
    own = crc32(host_id().encode())
    (group_hosts,) = Replicas(group, device_for(group, device)).gather([own])
    if shards > 1 and shards * group.size() == dist.get_world_size():
        (all_hosts,) = Replicas(None, device_for(None, device)).gather([own])
        shards = max(all_hosts.count(own) // group_hosts.count(own), 1)
    hosts = len(set(group_hosts))
    has_nccl = f"{device.type}:nccl" in dist.get_backend_config(group)
    is_direct = has_nccl and group_hosts.count(own) > 1 and _may_have_direct_link(device.index or 0)
    placement = Placement.named(group_hosts, group.rank())
    return ReplicaLayout(group.size(), hosts if hosts > 1 else group.size(), shards, has_nccl, is_direct, placement)


def _may_have_direct_link(gpu: int) -> bool:
    """Return whether a GPU can access the memory of another GPU. A process that sees only one GPU assumes so."""
    others = [index for index in range(torch.cuda.device_count()) if index != gpu]
    return not others or any(torch.cuda.can_device_access_peer(gpu, other) for other in others)


def gradient_bytes(tensors: Iterable[torch.Tensor], dtype: torch.dtype | None = None) -> int:
    """Return the size of this process's gradients of `tensors`, in `dtype` or else in their own dtypes."""
    return sum(local_shard(tensor).numel() * (dtype or tensor.dtype).itemsize for tensor in tensors)


class ExchangeSize(msgspec.Struct, frozen=True):
    """The sizes that `Workload` needs. All processes use the sizes of rank 0, since their own shards may differ."""

    parameters: list[Parameter]
    torch_bytes: float
    shards: int
    hosts: int
    has_gpu_kernels: bool
    per_host: int = 1
    buffer_bytes: float = 0.0

    def workload(self, running: Candidate | None, times: TypicalStep, latency: float) -> Workload:
        """Return the workload. Its link rate is inferred from the `times` that were measured with `running`."""
        workload = Workload(
            parameters=self.parameters,
            torch_bytes=self.torch_bytes,
            buffer_bytes=self.buffer_bytes,
            shards=self.shards,
            hosts=self.hosts,
            per_host=self.per_host,
            has_gpu_kernels=self.has_gpu_kernels,
            computing=times.computing,
            kernel_seconds=added_kernel_seconds(self.has_gpu_kernels, running),
            latency=latency,
            overlap=times.overlap,
        )
        return workload.with_measured_wait(running, times.waiting)


def merge_alike(parameters: Iterable[Parameter]) -> Sequence[Parameter]:
    """Merge the matrices, and the vectors, that have the same dtype and roles, so that a report stays short."""
    elements = Counter[tuple[int, str, tuple[str, ...]]]()
    for parameter in parameters:
        elements[2 if len(parameter.full_shape) > 1 else 1, parameter.dtype, parameter.roles] += parameter.elements
    return [
        Parameter(0, "", (count,) + (1,) * (ndim - 1), dtype, roles=roles)
        for (ndim, dtype, roles), count in elements.items()
    ]
