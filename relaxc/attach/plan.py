"""A built plan, and how it is attached to a training loop."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
import torch.distributed as dist
from torch import nn

from relaxc.attach.attached_plan import AttachedPlan
from relaxc.attach.loop_hooks import attach_to_model
from relaxc.attach.start import log_attach, start_worker
from relaxc.build.plan_directory import MANIFEST, read_plan, usable_library
from relaxc.build.runtime_library import carried_runtime
from relaxc.elastic.membership import Membership
from relaxc.plan.manifest import Manifest, decode
from relaxc.worker.setup.checks import training_objects
from relaxc.worker.setup.kernels import has_kernels
from relaxc.worker.state.in_optimizer import note_loads

if TYPE_CHECKING:
    from torch.distributed.device_mesh import DeviceMesh


@dataclass(frozen=True)
class Plan:
    """A plan that `relaxc.compile` or `relaxc.load` returned.

    `library` is the file with its compiled kernels for a CPU, and `runtime` is a binary of the C++ runtime that the
    plan carries. Both may be None. `folder` has the plan's files.
    """

    manifest: Manifest
    library: Path | None
    runtime: Path | None = None
    folder: Path | None = None

    def __setstate__(self, state: dict[str, Any]) -> None:
        """Patch `Optimizer.load_state_dict` as `relaxc.compile` does, since a spawned worker may only get a pickle."""
        vars(self).update(state)
        note_loads()

    def attach(
        self,
        model: nn.Module,
        optimizer: torch.optim.Optimizer | Sequence[torch.optim.Optimizer],
        *,
        group: dist.ProcessGroup | DeviceMesh | None = None,
        scaler: Any = None,
        timeout: timedelta | float | None = None,
        check_every: int = 100,
        membership: Membership | None = None,
        state: Sequence[Any] = (),
        transport: str = "auto",
        offload: bool = False,
        sample: Any = None,
        worker_per: str = "auto",
        bandwidth: str | float | None = None,
    ) -> AttachedPlan:
        """Exchange gradients and weights of `model` as the plan says, from the next iteration on.

        All workers of `group` (default: all processes) must call it. Parameters and buffers are copied from rank 0.
        If it fails on one worker, it raises an error on all workers, and leaves no hook on the model.

        A `membership` makes the run elastic: it goes on when workers fail, and takes them back. An iteration in which a
        worker is lost is aborted: backward() returns, and the optimizer changes nothing. A worker that joins takes over
        the state of the run here, unless its model and its optimizer have loaded a checkpoint that is ahead of the run.

        Args:
            model: The bare model, on a CPU or an accelerator. `fully_shard` may have sharded it.
            optimizer: The optimizer or optimizers that update the model's parameters, in the order of their steps.
            group: The process group of the workers, or a DeviceMesh of one dimension. For a sharded model a worker is
                a replica, and `group` connects the ranks that have the same part: `mesh["replicate"]`. Leave it out
                in elastic training.
            scaler: The GradScaler, if the loop uses one.
            timeout: Seconds after which a wait for another worker fails. Default: the timeout of the process group.
            check_every: Iterations between two comparisons of the weights and states that must be equal on all workers.
                They also measure the drift. 0 turns them off, for workers whose devices round differently.
            membership: The result of `relaxc.membership()`, for a run that goes on when workers fail.
            state: In elastic training, the objects with `state_dict()` and `load_state_dict()` that are the same on all
                workers, such as a learning-rate scheduler.
            transport: How exchanges travel. "nccl" sends from GPU to GPU, and "gloo" through CPU memory.
                "auto" takes NCCL if the process group has it, the plan can use it, and the link has a low latency. If
                the run has several hosts and the plan has a delay, "auto" takes Gloo.
            offload: Keep the plan's states, residuals and buffers in CPU memory, and run its kernels on the CPU. The
                result has the same bits, so only some workers may offload. It has no effect for a model on the CPU.
                A worker whose device can't run the kernels, or fails their self-test, warns and offloads by itself.
            sample: An input of the model, as for `relaxc.compile`. The model is traced with it, and the buckets follow
                the FX graph. If the trace fails or differs between workers, they follow the order of the first steps.
            worker_per: The unit that is one worker, on several hosts. With "host", the processes of a host average
                their gradients exactly, and only one of them sends messages to other hosts. With "process", each
                process is a worker, as it always is on a single host. "auto" means "host", except that a spec
                without any relaxation, such as `allreduce`, keeps the all-reduce and the bits of DDP. In elastic
                training or an asynchronous spec, "auto" means "process", and "host" is refused.
            bandwidth: The rate of the link, such as "100Gbps" or a number of bits per second. It sets how many bytes a
                worker sends before it waits for an answer, and changes no result. Default: the rate in the spec's
                `cluster`, or else the speed of the network interface, or else 10 Gbit/s.

        Returns:
            The attached plan, for checkpoints, evaluation and statistics.

        Raises:
            ModelError: (RX04) The plan can't serve this model.
            ExchangeError: (RX06) The workers differ in their plan, model or versions, or one of them is missing.
            BuildError: (RX05) The runtime or the kernels can't be built.

        Example:
            >>> relaxed = plan.attach(model, optimizer)
            >>> for x, y in batches:
            ...     optimizer.zero_grad()
            ...     loss_fn(model(x), y).backward()
            ...     optimizer.step()
        """
        worker = start_worker(
            self,
            training_objects(model, optimizer, scaler, state),
            group=group,
            membership=membership,
            sample=sample,
            bandwidth=bandwidth,
            timeout=timeout,
            check_every=check_every,
            transport=transport,
            offload=offload,
            worker_per=worker_per,
        )
        log_attach(worker)
        return attach_to_model(worker)


def load(folder: str | Path) -> Plan:
    """Read the plan that `relaxc compile -o` wrote to `folder`.

    Raises BuildError (RX05) if a file is damaged or of another version of relaxc.
    """
    read_plan(Path(folder))
    return open_plan(Path(folder))


def open_plan(folder: Path) -> Plan:
    """Open a plan whose files are known to be complete: it is in the cache, or `read_plan` has checked it."""
    manifest = decode((folder / MANIFEST).read_bytes())
    library = usable_library(folder, manifest) if has_kernels(manifest) and manifest.cpu else None
    return Plan(manifest, library, carried_runtime(folder), folder)
