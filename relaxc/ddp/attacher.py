"""Keeps a plan attached to a wrapped model, with the optimizers and the GradScaler that the script uses at the time.

The wrapper also makes some *plain* exchanges, as DDP does: without the plan, and over the script's own process group.
"""

from __future__ import annotations

import sys
import time
import weakref
from collections.abc import Callable, Mapping, Sequence
from itertools import compress
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch._compile import _disable_dynamo
from torch.distributed.utils import _verify_param_shape_across_processes
from torch.optim import Optimizer

from relaxc.choice.leaving import leave_plan
from relaxc.choice.replicas import Replicas
from relaxc.ddp.arguments import ignored_names
from relaxc.ddp.optimizers import count_as_newest, find_optimizers, find_scalers, newest_number
from relaxc.ddp.scalers import NewScalers
from relaxc.errors import ExchangeError, ModelError
from relaxc.log import advise, logger
from relaxc.manifest import ModelTrace
from relaxc.run_environment import note_attached
from relaxc.trace.graph import Sample
from relaxc.trace.tracer import trace_model
from relaxc.training.comm.collectives import checksum, own_calls
from relaxc.training.model.callbacks import after_backward, unfrozen, weak_call
from relaxc.training.model.parameters import KeepAlive, attached_workers, is_first_process, plain_parts, worker_of
from relaxc.training.model.sharded_parameter import is_sharded
from relaxc.training.model.step_watchers import closure_of, watch_steps
from relaxc.training.model.training_objects import parameters_of
from relaxc.training.plan import Plan
from relaxc.training.remedies import WRAPPER_KEY
from relaxc.training.runner.misuse import group_sizes
from relaxc.training.session import AttachedPlan
from relaxc.training.setup.checks import process_group
from relaxc.training.state.in_optimizer import loaded_entry
from relaxc.training.worker.guard import guarded
from relaxc.training.worker.model_calls import is_training_pass
from relaxc.training.worker.phase import Phase, Sync
from relaxc.training.worker.restart import gather_for_restart, prepare_new_start
from relaxc.training.worker.resume import restart_if_loaded
from relaxc.training.worker.worker import Worker

BROADCAST_BUCKET_BYTES = 250 << 20
"""The size of the buckets in which DDP broadcasts tensors."""

_trained_ids_by_plan: weakref.WeakKeyDictionary[AttachedPlan, list[int]] = weakref.WeakKeyDictionary()
"""The plans that wrappers have attached, with the ids of their parameters. A plan may outlive its wrapper."""

NEW_OPTIMIZER = "the constructor of an optimizer or a GradScaler"
"""The call that an error names if only some workers restart."""
NO_BATCH = ModelTrace(failure="the plan was attached before the first batch, and the wrapper got no `sample=`")


def take_model(module: nn.Module, group: dist.ProcessGroup | None, with_buffers: bool) -> int:
    """Detach the plan of an earlier wrapper, give `group` the weights of rank 0, and return the bytes sent."""
    _detach_others(module)
    if group is None:
        return 0
    refuse_workers_with_ddp(module, group)
    return broadcast_weights(module, group, with_buffers)


def _detach_others(module: nn.Module) -> None:
    own = set(map(id, module.parameters()))
    for worker in attached_workers():
        if worker.options.is_chosen and not own.isdisjoint(map(id, worker.runner.checked.parameters.tensors)):
            leave_plan(worker, worker.options.group)  # The run has chosen it, so the script expects equal replicas.
    for relaxed in [relaxed for relaxed, ids in _trained_ids_by_plan.items() if not own.isdisjoint(ids)]:
        del _trained_ids_by_plan[relaxed]
        relaxed.detach()


def refuse_workers_with_ddp(module: nn.Module, group: dist.ProcessGroup) -> None:
    """Raises ExchangeError (RX0601) if a worker wraps its model in torch's class."""
    # DDP begins with an all-gather of the number of parameters. relaxc sends -1 in it, as Gloo aborts if calls differ.
    (numbers,) = Replicas(group, next(module.parameters()).device).gather([-1])
    if ranks := [rank for rank, number in enumerate(numbers) if number != -1]:
        raise ExchangeError(
            "RX0601",
            f"rank {ranks[0]} uses torch's DistributedDataParallel, and rank {group.rank()} uses relaxc",
            "put `relaxc run` before the command on each machine",
        )


def broadcast_weights(module: nn.Module, group: dist.ProcessGroup, with_buffers: bool) -> int:
    """Give all workers the weights of rank 0, and return the size of the broadcast in bytes.

    Equal tensors are not sent, to save minutes on a slow link.
    """
    parameters = list(module.parameters())
    ignored = ignored_names(module)
    named = [*module.named_parameters(), *(module.named_buffers() if with_buffers else ())]
    tensors = [tensor for name, tensor in named if name not in ignored]
    replicas = Replicas(group, parameters[0].device)
    if replicas.are_equal(tensors):
        return 0
    _verify_param_shape_across_processes(group, [*parameters])
    return _broadcast(list(compress(tensors, replicas.differences(tensors))), group)


def broadcast_buffers(module: nn.Module, group: dist.ProcessGroup) -> int:
    """Give all workers the persistent buffers of rank 0, and return their size in bytes.

    Other buffers are constants or caches, such as masks.
    """
    ignored = ignored_names(module)
    buffers = []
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


class _PassReached(BaseException):
    """Carries the arguments of a training pass out of a closure."""


class Attacher:
    """Attaches `plan` as late as possible, and restarts it when the script has new optimizers or a new scaler.

    `arguments` are the keyword arguments of `Plan.attach`. If they name an optimizer or a scaler, that object is not
    searched for. With `advises`, the first attach warns if the workers will evaluate different weights.

    A plan that the run has chosen only rounds gradients, so it goes on with new optimizers. If other parameters train,
    it calls `leave`, which goes back to torch's own exchange.
    """

    def __init__(
        self,
        module: nn.Module,
        plan: Plan,
        arguments: Mapping[str, Any],
        advises: bool,
        leave: Callable[[], None] | None = None,
    ) -> None:
        self.plan = plan
        self._module = module
        self._leave = leave
        self._arguments = dict(arguments)
        self._advises = advises
        self._trainable_at_wrap = {id(p) for p in module.parameters() if p.requires_grad}
        self._relaxed: AttachedPlan | None = None
        self._worker: Worker | None = None
        self._plain_average: PlainAverage | None = None
        self._optimizers: Sequence[Optimizer] = ()
        self._scaler: Any = None
        self._new_scalers: NewScalers | None = None
        self._group_sizes: list[int] = []
        self._newest_number = 0
        self._uncounted_broadcasts = 0
        """The bytes of the broadcasts before attach, which the plan counts when it is attached."""
        self._checked_optimizers: weakref.WeakSet[Optimizer] = weakref.WeakSet()
        self._trace = self.plan.manifest.trace
        """The trace of the first batch, which also serves each later attach."""
        self._stops_at_pass = False
        """Set only in the process of a trace, which runs the closure of a step to get its batch."""
        self._watcher = watch_steps(weak_call(self.before_step))

    def __del__(self, is_finalizing: Callable[[], bool] = sys.is_finalizing) -> None:
        """Stop exchanging, as DDP does when its wrapper is dropped. A detach would wait for the other workers."""
        # At exit, Python may have cleared the globals of this module. If `__init__` has raised, there is no watcher.
        if not is_finalizing() and hasattr(self, "_watcher"):
            self._watcher.remove()
            self.set_sync(False)

    @property
    def relaxed(self) -> AttachedPlan | None:
        """The attached plan. None before the first attach, and after another wrapper has taken the model."""
        return self._relaxed if self._relaxed is not None and self._relaxed in _trained_ids_by_plan else None

    @property
    def worker(self) -> Worker | None:
        """The worker of `relaxed`."""
        return None if self.relaxed is None else self._worker

    @property
    def group(self) -> dist.ProcessGroup:
        """The script's process group."""
        group = process_group(self._arguments.get("group"))
        if group is None and not dist.is_initialized():
            raise ExchangeError(
                "RX0600",
                "torch.distributed is not initialized",
                "start the script with torchrun, and call init_process_group before you wrap the model, unless "
                "Trainer, accelerate or Lightning does so",
            )
        return group if group is not None else dist.distributed_c10d._get_default_group()  # noqa: SLF001

    @property
    def _has_membership(self) -> bool:
        return self._arguments.get("membership") is not None

    @property
    def _allows_plain_exchanges(self) -> bool:
        """Whether the workers are fixed and have whole models, as the plain exchanges require."""
        return not self._has_membership and not any(map(is_sharded, self._module.parameters()))

    # --- methods for the wrapper

    def take_model(self, sync_weights: bool, sync_buffers: bool) -> None:
        """Detach the plan of an earlier wrapper, and give all workers the weights of rank 0."""
        group = self.group if sync_weights and self._allows_plain_exchanges else None
        self._uncounted_broadcasts += take_model(self._module, group, sync_buffers)

    def before_training_pass(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        if self._stops_at_pass:
            raise _PassReached(Sample(args, kwargs))
        self._update(lambda: Sample(args, kwargs))
        if self.worker is not None and is_training_pass(self.worker):
            restart_if_loaded(self.worker)

    def _update(self, get_sample: Callable[[], Sample] | None = None) -> None:
        """Attach, or let the attached plan follow new optimizers. The first attach traces the sample."""
        if (worker := self.worker) is not None:
            guarded(self._follow_script, worker)
            return
        self._newest_number = newest_number()
        optimizers = self._find_optimizers()
        if not optimizers and self._allows_plain_exchanges:
            if self._plain_average is None:
                with unfrozen(self.trainable()):
                    self._plain_average = PlainAverage(self._module, self.group)
            return
        scaler = self._find_scaler()
        if self._trace is None and get_sample is not None and "sample" not in self._arguments:
            self._trace = trace_model(self._module, get_sample)
        self._attach(optimizers, scaler)

    def _follow_script(self, worker: Worker) -> None:
        """Restart the plan if the script has new optimizers or a new scaler for this model."""
        if self.is_current() or worker.phase is Phase.CONSENSUS or worker.runner.join:
            return
        self._newest_number = newest_number()
        if self._leave is not None:
            self._group_sizes = group_sizes(*self._optimizers)
            known = set(map(id, worker.runner.checked.parameters.tensors))
            if any(p.requires_grad and id(p) not in known for p in self._module.parameters()):
                self._leave()
            return
        optimizers = self._find_optimizers()
        scaler = self._find_scaler()
        if optimizers != self._optimizers or self._has_other_scaler() or self._group_sizes != group_sizes(*optimizers):
            self._attach(optimizers, scaler)

    def attach(self, arguments: Mapping[str, Any]) -> AttachedPlan:
        """Attach now, unless the plan is attached and nothing has changed."""
        self._arguments.update(arguments)
        if not arguments:
            self._update()
        if arguments or self.relaxed is None:
            self._attach(self._find_optimizers(), self._find_scaler())
        assert self._relaxed is not None
        return self._relaxed

    def detach(self) -> None:
        if (relaxed := self.relaxed) is not None:
            del _trained_ids_by_plan[relaxed]
            self._module.__dict__.pop(WRAPPER_KEY, None)
            relaxed.detach()
        if self._plain_average is not None:
            self._plain_average.detach()
        self._relaxed = None
        self._worker = None
        self._plain_average = None
        self._optimizers = ()
        self._scaler = None

    def set_sync(self, exchanges: bool, once: bool = True) -> None:
        """Set whether the next backward pass exchanges gradients. With `once`, a further pass needs a new call."""
        if (worker := self.worker) is not None:
            permitted = Sync.NEXT if once else Sync.ALL
            worker.sync.set(permitted if exchanges else Sync.NONE)
            if self._new_scalers is not None and self._new_scalers.watched:
                worker.runner.connection.reducer.set_loss_scale(self._new_scalers.loss_scale)
        elif self._plain_average is not None:
            self._plain_average.require_backward_grad_sync = exchanges

    def broadcast_buffers(self) -> None:
        """Broadcast the buffers as DDP does, if the plan keeps the weights equal."""
        worker = self.worker
        if not self.plan.manifest.keeps_replicas_equal or self._has_membership or (worker and worker.runner.join):
            return
        if not dist.is_initialized():  # A script may evaluate its model after destroy_process_group().
            return
        start = time.perf_counter()
        size = broadcast_buffers(self._module, self.group)
        if worker is None:
            self._uncounted_broadcasts += size
        elif size:
            groups = worker.runner.connection.groups
            groups.traffic.bytes_sent += size * groups.copies_in_broadcast(0)
            groups.traffic.exposed_seconds += time.perf_counter() - start

    # --- finding out when to attach

    @_disable_dynamo
    def before_step(self, optimizer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        """Attach before a step whose closure runs the forward pass, as in Lightning. The plan must see a whole step.

        A step also corrects the choice of the optimizer. A script may create Adam and then SGD for the same parameters,
        and use SGD only in later epochs. The newer SGD is chosen at first, but the first step of Adam replaces it.
        """
        if optimizer not in self._optimizers and optimizer not in self._checked_optimizers:
            self._checked_optimizers.add(optimizer)  # Two optimizers that alternate must not cause an attach each time.
            if self.updates_model(optimizer) and optimizer not in self._find_optimizers():
                count_as_newest(optimizer)
        closure = closure_of(args, kwargs)
        if closure is not None and not self.is_current() and self.updates_model(optimizer):
            self._update(lambda: self._batch_of(closure))
        if closure is not None and optimizer in self._optimizers and self.worker is not None:
            restart_if_loaded(self.worker)

    def _batch_of(self, closure: Callable[[], Any]) -> Sample:
        """Run the closure until it calls the wrapper. Only the process of a trace may do this."""
        self._stops_at_pass = True
        try:
            with torch.enable_grad():
                closure()
        except _PassReached as reached:
            return Sample(*reached.args[0])
        raise LookupError("the closure of the step doesn't call the wrapped model")

    def updates_model(self, optimizer: Optimizer) -> bool:
        own = set(map(id, self._module.parameters()))
        return any(id(p) in own for p in parameters_of(optimizer))

    def is_current(self) -> bool:
        """Whether the plan is attached, and the script has no new optimizer, scaler or parameter since then."""
        if self.relaxed is None or self._has_other_scaler():
            return False
        return newest_number() <= self._newest_number and group_sizes(*self._optimizers) == self._group_sizes

    def _has_other_scaler(self) -> bool:
        """Whether a new scaler has scaled a pass of the model."""
        return self._new_scalers is not None and self._new_scalers.followed is not self._scaler

    def _find_optimizers(self) -> list[Optimizer]:
        given = self._arguments.get("optimizer")
        if given is None:
            return find_optimizers(self.trainable())
        return [given] if isinstance(given, Optimizer) else list(given)

    def trainable(self) -> list[nn.Parameter]:
        return [p for p in self._module.parameters() if p.requires_grad or id(p) in self._trainable_at_wrap]

    def _find_scaler(self) -> Any:
        if "scaler" in self._arguments:
            return self._arguments["scaler"]
        if self._new_scalers is not None and self.relaxed is not None:
            self._new_scalers.watch()
            return self._new_scalers.followed
        scalers = find_scalers()
        if len(scalers) > 1:
            advise(
                "the script has several GradScalers, and relaxc follows the newest one. If this model uses another "
                "one, create its scaler last"
            )
        return scalers[-1] if scalers else None

    # --- attaching

    def _attach(self, optimizers: list[Optimizer], scaler: Any) -> None:
        """Let the plan follow these objects. An attached plan restarts from the average of the weights."""
        self._refuse_attach(optimizers)
        optimized = {id(p) for optimizer in optimizers for p in parameters_of(optimizer)}
        trained = [p for p in self.trainable() if p.requires_grad or id(p) in optimized]
        previous = self.relaxed
        running = self.worker
        if running is not None and not running.runner.is_stopped:
            self._end_for_restart(running, optimizers)
        self._attach_anew(optimizers, scaler, trained)
        if previous is not None and running is not None:
            self._continue(previous, running)
        self.set_sync(False)  # until a forward pass through the wrapper
        self._optimizers = optimizers
        self._scaler = scaler
        if "scaler" in self._arguments or self._leave is not None:
            self._new_scalers = None
        elif previous is None:
            self._new_scalers = NewScalers(scaler)
        self._group_sizes = group_sizes(*optimizers)

    def _end_for_restart(self, running: Worker, optimizers: Sequence[Optimizer]) -> None:
        """End the running plan. First average the weights, unless all workers have loaded a saved state. Collective."""
        running.skip_open_step()
        resumes = gather_for_restart(running.runner, NEW_OPTIMIZER, bool(loaded_entry(self._module, optimizers)))
        running.runner.drain(applies_received_rounds=False)
        if not all(resumes):
            prepare_new_start(running, NEW_OPTIMIZER)
        running.close()

    def _continue(self, previous: AttachedPlan, ended: Worker) -> None:
        """Let the new plan go on with the public object and the counters of the plan that has ended."""
        assert self._relaxed is not None and self._worker is not None
        ended.metrics.carry_over(ended.runner, keeps_state=False)
        self._worker.progress, self._worker.metrics = ended.progress, ended.metrics
        vars(previous).update(vars(self._relaxed))  # The script may hold the earlier object.
        _trained_ids_by_plan[previous] = _trained_ids_by_plan.pop(self._relaxed)
        self._module.__dict__[WRAPPER_KEY] = KeepAlive(previous)
        self._relaxed = previous
        if ended.progress.iterations and self._writes_log:
            logger.info(
                "step %d: the plan restarts, since it has a new optimizer, GradScaler or option",
                ended.progress.iterations,
            )

    def _attach_anew(self, optimizers: list[Optimizer], scaler: Any, trained: list[nn.Parameter]) -> None:
        """Attach from the weights of rank 0. Each worker keeps its buffers."""
        kept = [] if self._has_membership else [part for b in self._module.buffers() for part in plain_parts(b)]
        values = [tensor.detach().to("cpu", copy=True) for tensor in kept]  # attach overwrites them with rank 0's
        averaged = 0 if self._plain_average is None else self._plain_average.bytes_sent
        self.detach()
        _detach_others(self._module)
        arguments = {"sample": self._trace or NO_BATCH, **self._arguments, "optimizer": optimizers, "scaler": scaler}
        # An evaluation before the first step may attach. Training can't write to tensors of inference mode.
        with unfrozen(trained), torch.inference_mode(False):
            self._relaxed = self.plan.attach(self._module, **arguments)
            self._worker = worker = worker_of(self._module)
        note_attached(self.plan.folder)
        _trained_ids_by_plan[self._relaxed] = list(map(id, trained))
        self._module.__dict__[WRAPPER_KEY] = KeepAlive(self._relaxed)  # for a later wrapper to detach
        groups = worker.runner.connection.groups
        groups.traffic.bytes_sent += averaged + self._uncounted_broadcasts * groups.copies_in_broadcast(0)
        self._uncounted_broadcasts = 0
        if kept:
            _restore(worker, kept, values)
        self._advise()

    def _refuse_attach(self, optimizers: Sequence[Optimizer]) -> None:
        if not optimizers:
            raise ModelError(
                "RX0458",
                "the plan can't be attached, because no optimizer has the model's parameters",
                "create the optimizer first",
            )
        if self.relaxed is not None and self._has_membership:
            raise ModelError(
                "RX0458",
                "the optimizer or the scaler has changed, and with a membership a plan is attached only once",
                "create both before the first training pass, and keep them",
            )

    @property
    def _writes_log(self) -> bool:
        assert self._worker is not None
        runner = self._worker.runner
        return is_first_process(runner.scheduled.hosts.rank, runner.checked.parameters)

    def _advise(self) -> None:
        if self._advises and self._writes_log and self.group.size() > 1 and not self.plan.manifest.keeps_replicas_equal:
            advise(
                "with this spec each worker has its own weights and gradients, so don't end a loop on one worker's own "
                "loss. `with model.relaxed.consensus():` gives the average of the weights"
            )
        self._advises = False


def _restore(worker: Worker, tensors: Sequence[torch.Tensor], values: Sequence[torch.Tensor]) -> None:
    """Give the tensors this worker's own values back. consensus() must learn whether they differ between workers."""
    if any(worker.runner.connection.groups.gather(bool(checksum(tensors) != checksum(values)))):
        worker.runner.consensus.expect_different_buffers()
        for tensor, value in zip(tensors, values, strict=True):
            tensor.data.copy_(value)
