"""A built plan, and how it is attached to a training loop."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from datetime import timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
import torch.distributed as dist
from torch import nn

from relaxc.build.plan_directory import MANIFEST, read_plan, usable_library
from relaxc.build.runtime_library import carried_runtime, load_runtime
from relaxc.elastic.layer import attach_member
from relaxc.elastic.membership import Membership
from relaxc.elastic.next_view import check_member
from relaxc.errors import ExchangeError, RelaxError
from relaxc.log import advise, logger
from relaxc.manifest import Manifest, decode
from relaxc.training.attach_results import CheckedModel, ConnectedPlan
from relaxc.training.comm.failure import reason_of
from relaxc.training.comm.transport import check_transport
from relaxc.training.model.parameters import gather_over_shards, is_first_process, plain_parts
from relaxc.training.model.training_objects import TrainingObjects
from relaxc.training.runner.plan_runner import PlanRunner
from relaxc.training.session import AttachedPlan
from relaxc.training.setup.checks import AttachOptions, bits_per_second, check_arguments, process_group
from relaxc.training.setup.consistency import AttachFailedError, LowRankDeviceError, failing_together
from relaxc.training.setup.hosts import hosts_of
from relaxc.training.setup.kernels import KernelFiles, has_kernels
from relaxc.training.setup.scheduling import TracesDifferError, trace_sample
from relaxc.training.setup.steps import check_model, connect, join_workers, prepare, summary
from relaxc.training.state.state import Progress
from relaxc.training.worker.hooks import TorchHooks
from relaxc.training.worker.worker import Worker

if TYPE_CHECKING:
    from torch.distributed.device_mesh import DeviceMesh

OFFLOADS_FOR_LOW_RANK = (
    "this worker goes on with offload=True, since another worker computes `lowrank` on a CPU, which rounds differently"
)


@dataclass(frozen=True)
class Plan:
    """A plan that `relaxc.compile` or `relaxc.load` returned.

    `library` is the file with its compiled kernels for a CPU, and `runtime` is a binary of the C++ runtime that the
    plan carries. Both may be None. `folder` has the plan's files. `is_chosen` is True for a plan that a run without a
    spec has chosen.
    """

    manifest: Manifest
    library: Path | None
    runtime: Path | None = None
    folder: Path | None = None
    is_chosen: bool = False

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
        gradient_as_bucket_view: bool = False,
        transport: str = "auto",
        offload: bool = False,
        sample: Any = None,
        worker_per: str = "auto",
        bandwidth: str | float | None = None,
    ) -> AttachedPlan:
        """Exchange gradients and weights of `model` as the plan says, from the next iteration on.

        All workers of `group` (default: all processes) must call it. Parameters and buffers are copied from rank 0.
        If it fails on one worker, it raises an error on all workers, and leaves no hook on the model.

        With a `membership`, the run goes on when workers fail, and takes them back. An iteration in which a worker is
        lost is left out: backward() returns, and the optimizer changes nothing. A worker that joins takes over the
        state of the run here, unless its model and its optimizer have loaded a checkpoint that is ahead of the run.

        Args:
            model: The bare model, on a CPU or an accelerator. `fully_shard` may have sharded it.
            optimizer: The optimizer or optimizers that update the model's parameters, in the order of their steps.
            group: The process group of the workers, or a DeviceMesh of one dimension. For a sharded model a worker is
                a replica, and `group` connects the ranks that have the same part: `mesh["replicate"]`. Leave it out
                with a membership.
            scaler: The GradScaler, if the loop uses one.
            timeout: Seconds after which a wait for another worker fails. Default: the timeout of the process group.
            check_every: Iterations between two comparisons of the weights and states that must be equal on all workers.
                They also measure the drift. 0 turns them off, for workers whose devices round differently.
            membership: The result of `relaxc.membership()`, for a run that goes on when workers fail.
            state: With a membership, the objects with `state_dict()` and `load_state_dict()` that are the same on all
                workers, such as a learning-rate scheduler.
            gradient_as_bucket_view: Let `.grad` be a view of its bucket, as in DistributedDataParallel. This saves
                memory and avoids a copy. It applies to gradients without a codec or a delay, and requires
                `zero_grad(set_to_none=True)`. Hooks must not read `.grad` during backward().
            transport: How exchanges travel. "nccl" sends from GPU to GPU, and "gloo" through the memory of the host.
                "auto" takes NCCL if the process group has it, the plan can use it, and the link has a low latency. If
                the run has several hosts and the plan has a delay, "auto" takes Gloo.
            offload: Keep the plan's states, residuals and buffers in host memory, and run its kernels on the CPU. The
                result has the same bits, so only some workers may offload. It has no effect for a model on the CPU.
                A worker whose device can't run the kernels, or fails their self-test, warns and offloads by itself.
            sample: An input of the model, as for `relaxc.compile`. The model is traced with it, and the buckets follow
                the FX graph. If the trace fails or differs between workers, they follow the order of registration.
            worker_per: The unit that is one worker, on several hosts. With "host", the processes of a host average
                their gradients exactly, and only one of them sends messages to other hosts. With "process", each
                process is a worker, as it always is on a single machine. "auto" means "host", except that a spec
                without any relaxation, such as `allreduce`, keeps the all-reduce and the bits of DDP. With a membership
                or an asynchronous spec, "auto" means "process", and "host" is refused.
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
        optimizers = check_arguments(model, optimizer, scaler, check_every)
        training = TrainingObjects(model, optimizers, scaler, tuple(state))
        workers = process_group(group) if membership is None else membership.replica.own_group
        rate = self.manifest.bandwidth if bandwidth is None else bits_per_second(bandwidth)
        options = AttachOptions(
            group=workers,
            timeout=timeout,
            check_every=check_every,
            is_fault_tolerant=membership is not None,
            gradient_as_bucket_view=gradient_as_bucket_view,
            transport=transport,
            offload=offload,
            worker_per=worker_per,
            bandwidth=rate,
            is_chosen=self.is_chosen,
        )
        check_transport(transport, options.is_fault_tolerant)
        if group is not None and membership is not None:
            raise ExchangeError(
                "RX0607", "attach got a group and a membership, which makes its own groups", "leave out one of the two"
            )
        early_error = None
        try:
            load_runtime(self.runtime)  # before any collective call: a build takes long
            options = replace(options, trace=self.manifest.trace if sample is None else trace_sample(model, sample))
        except Exception as error:  # noqa: BLE001 - it is raised once the other workers can be told
            early_error = error
        if membership is None:
            with _undone_after_error(model, workers) as undo:
                worker = self._join_group(early_error, training, options, undo)
        else:
            check_member(membership, model)
            worker = attach_member(self._check_model(early_error, training, options), options, membership)
        _log_attach(worker.runner, self.is_chosen)
        return AttachedPlan(worker)

    def _check_model(
        self, early_error: Exception | None, training: TrainingObjects, options: AttachOptions
    ) -> CheckedModel:
        if early_error is not None:
            raise early_error
        return check_model(KernelFiles(self.manifest, self.folder, self.library), training, options)

    def _join_group(
        self, early_error: Exception | None, training: TrainingObjects, options: AttachOptions, undo: ExitStack
    ) -> Worker:
        """Run the three steps of attach and start the plan, together with all workers of the user's process group."""
        groups = join_workers(self.manifest, options.group, options.timeout, has_runtime=early_error is None)
        undo.callback(groups.close)
        undo.callback(groups.detector.stop)

        def run_steps(options: AttachOptions) -> Worker:
            checked = self._check_model(early_error, training, options)
            scheduled = prepare(checked, options, hosts_of(groups))
            for buffer in (part for each in training.model.buffers() for part in plain_parts(each)):
                undo.callback(buffer.copy_, buffer.to("cpu", copy=True))  # `connect` gives it the values of rank 0
            try:
                plan = ConnectedPlan(checked, scheduled, connect(checked, scheduled, options, groups))
            except TracesDifferError as error:  # on all workers
                return run_steps(replace(options, trace=error.trace))
            except LowRankDeviceError:  # on all workers
                warning = checked.kernels.warning if checked.device.type == "cpu" else OFFLOADS_FOR_LOW_RANK
                if warning:
                    advise(f"rank {groups.rank}: {warning}")
                return run_steps(replace(options, offload=True))
            worker = Worker(plan, options, TorchHooks(), Progress())
            undo.callback(worker.close)
            return worker

        try:
            with failing_together(groups):
                return run_steps(options)
        except AttachFailedError as error:
            if isinstance(error.__cause__, RelaxError):  # This worker's own error says more.
                raise error.__cause__ from None
            raise


@contextmanager
def _undone_after_error(model: nn.Module, group: dist.ProcessGroup | None) -> Iterator[ExitStack]:
    """If the block fails on any shard of this replica, raise a RelaxError on all, and call the stack's callbacks."""
    with ExitStack() as undo:
        failure = None
        try:
            yield undo
        except RelaxError as error:
            failure = error
        except Exception as error:  # noqa: BLE001 - it is raised below
            failure = AttachFailedError("RX0601", f"the plan could not be attached: {reason_of(error)}")
            failure.__cause__ = error
        of_shards = gather_over_shards(failure and failure.message, model, group)
        if failure is not None:
            raise failure
        if message := next(filter(None, of_shards), ""):
            raise AttachFailedError("RX0601", f"on another shard, {message}")
        undo.pop_all()


def _log_attach(runner: PlanRunner, is_chosen: bool) -> None:
    rank = runner.connection.groups.rank
    writes_log = is_first_process(rank, runner.checked.parameters)
    if writes_log:
        for message in (*runner.checked.warnings, *runner.scheduled.warnings):
            advise(message)
    if runner.checked.kernels.warning:
        advise(f"rank {rank}: {runner.checked.kernels.warning}")
    if writes_log and not is_chosen:  # The choice logs its own switch.
        logger.info(summary(runner.scheduled, runner.connection.transport))
        if runner.scheduled.manifest.trace is not None:
            logger.info("%s", runner.scheduled.manifest.trace)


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
