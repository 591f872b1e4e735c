"""`relaxc.Exchange`, a compressed all-reduce, and `relaxc.comm_hook`, which runs it as a DDP communication hook."""

# DDP compares the annotations of a hook with its own classes, so this module must not postpone annotations.

import weakref
from collections.abc import Callable, Mapping
from datetime import timedelta
from pathlib import Path
from typing import Any, Self

import torch
import torch.distributed as dist
from torch import nn
from torch._C._distributed_c10d import GradBucket  # not exported to type checkers
from torch.nn.parallel import DistributedDataParallel

from relaxc.api import open_spec
from relaxc.attach.plan import Plan
from relaxc.base.torch_compat.objects import never_compiled, uncompiled
from relaxc.errors import ExchangeError, ModelError
from relaxc.integrations.ddp.arguments import unsupported_arguments_error
from relaxc.integrations.explicit.averager import TensorAverager
from relaxc.integrations.explicit.hook import ExchangeHook
from relaxc.integrations.explicit.tensors import Tensors, as_list, checked_tensors, refuse_other_shards, templates_of
from relaxc.integrations.run.unsupported import connected_exchanges
from relaxc.worker.setup.argument_checks import process_group


class PendingMeans:
    """The result of an asynchronous `Exchange.all_reduce`."""

    def __init__(self, finish: Callable[[], object]) -> None:
        self._finish: Callable[[], object] | None = finish
        self._has_means = False

    @property
    def is_open(self) -> bool:
        """Whether `wait()` has not been called yet."""
        return self._finish is not None

    def wait(self) -> bool:
        """Wait until the tensors hold their means, and return True. A second call doesn't wait again."""
        finish, self._finish = self._finish, None
        if finish is not None:
            finish()
            self._has_means = True
        if not self._has_means:
            raise ExchangeError("RX0641", "an earlier wait() has failed, so the tensors don't hold their means")
        return True


class Exchange:
    """A compressed all-reduce that averages the same list of tensors in each step.

    Use it in place of `torch.distributed.all_reduce` for gradients, or register it with DDP through `relaxc.comm_hook`.
    The object is stateful, because error feedback adds each tensor's compression error to its next value. It registers
    no hooks, patches nothing, and doesn't broadcast the weights from rank 0.

    The processes connect lazily, in the first exchange, which also logs the fraction of the bytes that they send. So
    the object can be created before `init_process_group`, and before the model moves to its device. All processes must
    call their `Exchange` objects in the same order. A copy or a pickle has no connection and no error-feedback
    residuals.

    Args:
        spec: A `relax gradients` spec without a delay, such as "four_bits" or "compress=3bit", the path of its compiled
            folder, or a `Plan`. `lowrank` needs the optimizer, and is not supported. For flat buffers, use a spec such
            as "compress=3bit", because `four_bits`, `three_bits` and `two_bits` quantize 1-D tensors to 8 bits.
        model_or_tensors: A model, whose trainable parameters give the shapes, dtypes, names and roles, or one or
            several tensors. Their values are ignored. For a sharded parameter, only the local shard is used.
        group: The process group, or a 1-D DeviceMesh. Default: the group of `model_or_tensors` if that is a
            DistributedDataParallel, and otherwise all processes.
        timeout: The timeout in seconds for waiting on another process. Default: the timeout of the process group.
        **options: The arguments `transport`, `offload`, `worker_per` and `bandwidth` of `Plan.attach`.

    Raises:
        ModelError: (RX0470) The spec does more than compress gradients. (RX0457) A DDP argument lets some gradients
            bypass the communication hook. (RX0403) The processes of the group hold different shards of the model.
        ExchangeError: (RX0640) There are no tensors.
        TypeError: An option has an unknown name.

    Example:
        >>> with relaxc.Exchange("four_bits", model) as exchange:
        ...     for x, y in batches:
        ...         loss_fn(model(x), y).backward()
        ...         exchange.all_reduce(p.grad for p in model.parameters())
        ...         optimizer.step()
        ...         optimizer.zero_grad()
    """

    def __init__(
        self,
        spec: str | Path | Plan,
        model_or_tensors: nn.Module | Tensors,
        group: Any = None,
        *,
        timeout: timedelta | float | None = None,
        **options: Any,
    ) -> None:
        if unknown := options.keys() - {"transport", "offload", "worker_per", "bandwidth"}:
            raise TypeError(f"Exchange() got an unexpected keyword argument {min(unknown)!r}")
        self._plan = spec if isinstance(spec, Plan) else open_spec(spec)
        _refuse_other_specs(self._plan)
        if isinstance(model_or_tensors, nn.Module):
            model_or_tensors = uncompiled(model_or_tensors)
        self._templates = templates_of(model_or_tensors, self._plan.manifest.trace)
        self._wrapper: weakref.ref[DistributedDataParallel] | None = None
        """DDP's reducer holds this object where the garbage collector can't see it, so the reference is weak."""
        if isinstance(model_or_tensors, DistributedDataParallel):
            if (error := unsupported_arguments_error(vars(model_or_tensors))) is not None:
                raise error
            self._wrapper = weakref.ref(model_or_tensors)
            group = model_or_tensors.process_group if group is None else group
        self._group = process_group(group)
        refuse_other_shards(model_or_tensors, self._templates, self._group)
        self._options = {"timeout": timeout, **options}
        self._averager: TensorAverager | None = None
        """None until the processes have connected."""
        self._hook: ExchangeHook | None = None
        self._pending: PendingMeans | None = None
        self._loaded: Mapping[str, Any] | None = None
        """A state that the script has loaded before the processes have connected."""
        self._is_closed = False

    def all_reduce(self, tensors: Tensors, async_op: bool = False) -> PendingMeans | None:
        """Average each tensor over the group, in place. This is a collective call, with bitwise identical results.

        Unlike the default of `torch.distributed.all_reduce`, the result is a mean and not a sum. An Inf or NaN on one
        process propagates to all processes, so a GradScaler skips the step on all of them.

        Args:
            tensors: One tensor for each tensor that the constructor was given, with the same shape, dtype and device,
                and in the same order. For a model, these are the gradients of its trainable parameters. They need not
                be contiguous.
            async_op: Return without blocking. Don't use the tensors before `wait()` has returned. If the processes of a
                host act as one worker, `wait()` is a collective call. Any other collective before `wait()` then
                disables the overlap: this exchange and all later ones start only in `wait()`.

        Returns:
            With `async_op`, a work handle with the method `wait()`. Otherwise None.

        Raises:
            ExchangeError: (RX0640) The tensors don't match the constructor's. (RX0641) The object is closed, or the
                script hasn't waited for the last call. In these cases nothing is sent. (RX0601) The processes differ in
                spec or tensors.
            WorkerLost: (RX0602 to RX0604) Another process has exited, or hasn't responded within the timeout.
            TypeError: `async_op` is not a bool, but for example a `ReduceOp`.

        Example:
            >>> flat = torch.full((4096,), float(dist.get_rank()))
            >>> exchange = relaxc.Exchange("compress=4bit", flat)
            >>> work = exchange.all_reduce(flat, async_op=True)
            >>> work.wait()
            True
            >>> round(flat.mean().item(), 1)
            0.5
        """
        if not isinstance(async_op, bool):
            raise TypeError(f"async_op must be a bool, but is {async_op!r}. Exchange.all_reduce always takes the mean")
        averager = self._idle_averager("all_reduce()")
        checked = checked_tensors(averager.keys, as_list(tensors))
        for name, tensor in zip(reversed(averager.keys), reversed(checked), strict=True):  # as in a backward pass
            averager.send(name, tensor)
        self._pending = PendingMeans(averager.finish)
        if async_op:
            return self._pending
        self._pending.wait()
        return None

    def state_dict(self) -> dict[str, Any]:
        """Return a copy of this process's error-feedback residuals. Each process saves its own state.

        Before the first exchange this is a collective call, because it connects the processes. A run that resumes
        without the state loses only the compression error of its last step.

        Returns:
            A flat dictionary of numbers and CPU tensors, and strings that describe the spec and the tensors.

        Raises:
            ExchangeError: (RX0641) The object is closed, or an exchange is in flight.

        Example:
            >>> exchange = relaxc.Exchange("four_bits", model)
            >>> torch.save(exchange.state_dict(), f"exchange{dist.get_rank()}.pt")
        """
        return self._idle_averager("state_dict()").state_dict()

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Resume from a saved state, with results that are bitwise identical to an uninterrupted run.

        All processes must call this method. If the state was saved with another spec, or the tensors had another dtype,
        memory format or order, the residuals restart as zeros, and the log says so.

        Args:
            state: The result of `state_dict()` on this rank. To resume with another group size, merge the dictionaries
                of all ranks.

        Raises:
            ExchangeError: (RX0606) The state belongs to other tensors or another rank, the spec has different
                residuals, or the processes have loaded states from different steps. If the processes have not connected
                yet, the first exchange raises this error.

        Example:
            >>> state = relaxc.Exchange("four_bits", model).state_dict()
            >>> relaxc.Exchange("four_bits", model).load_state_dict(state)
        """
        if self._averager is None and not self._is_closed:
            self._loaded = dict(state)
        else:
            self._idle_averager("load_state_dict()").resume(state)

    def close(self) -> None:
        """Wait for the pending exchange, stop the background threads and close the connections.

        A `with` block calls this method on exit. A script need not call it before the process exits.

        Example:
            >>> exchange = relaxc.Exchange("four_bits", model)
            >>> exchange.close()
        """
        try:
            if self._pending is not None and self._pending.is_open:
                self._pending.wait()
            # A pass that is still open belongs to an exchange that has failed.
            if self._averager is not None and not self._averager.worker.is_in_backward:
                self._averager.worker.detach()
        finally:
            self._disconnect()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if kind is None:
            self.close()
        else:  # The other processes may never send their part.
            self._disconnect()

    def __getstate__(self) -> dict[str, Any]:
        if self._group is not None and self._group is not dist.group.WORLD:
            message = "an Exchange with its own process group can't be copied or pickled, and neither can the group"
            raise ExchangeError("RX0641", message, "save exchange.state_dict(), and keep the object out of the model")
        return vars(self) | dict(_group=None, _wrapper=None, _averager=None, _hook=None, _pending=None)  # noqa: C408

    def _disconnect(self) -> None:
        averager, self._is_closed = self._averager, True
        self._averager = self._hook = self._pending = None
        if averager is not None:
            averager.worker.close()

    def _idle_averager(self, call: str) -> TensorAverager:
        """Return the averager, and connect it if needed. Raises ExchangeError (RX0641) if `call` can't run now."""
        if self._is_closed:
            raise ExchangeError("RX0641", f"{call} on an Exchange that is closed", "make a new Exchange")
        if self._averager is None:
            self._averager = TensorAverager(self._plan, self._templates, {"group": self._group, **self._options})
            connected_exchanges.add(self)
            loaded, self._loaded = self._loaded, None
            self._averager.resume(loaded)
        if self._hook is not None and self._hook.is_in_pass:
            message = f"{call} after an exception ended the last backward pass in the middle of its exchange"
            raise ExchangeError("RX0612", message, "restart the run from a checkpoint")
        if self._averager.is_exchanging:
            remedy = "call wait() on the result of all_reduce first. For two exchanges at once, make two objects"
            raise ExchangeError("RX0641", f"{call} while the last exchange is in flight", remedy)
        return self._averager

    @never_compiled  # A script may compile a function that calls backward().
    def _take_bucket(self, bucket: GradBucket) -> torch.futures.Future[torch.Tensor]:
        if self._hook is None or not self._hook.is_in_pass:
            averager = self._idle_averager("comm_hook")
            wrapper = None if self._wrapper is None else self._wrapper()
            self._hook = ExchangeHook(list(self._templates.tensors.values()), self._group or dist.group.WORLD, wrapper)
            self._hook.worker, self._hook.holds_back = averager, averager.holds_back
        return self._hook.run(bucket)


def comm_hook(state: object, bucket: GradBucket) -> torch.futures.Future[torch.Tensor]:
    """A communication hook for torch's DistributedDataParallel, which averages the gradients with an `Exchange`.

    The exchange overlaps with the backward pass, and the results are bitwise identical to
    `relaxc.DistributedDataParallel`. In Lightning, pass
    `DDPStrategy(ddp_comm_state=exchange, ddp_comm_hook=relaxc.comm_hook)`.

    If possible, create the `Exchange` from the DDP model, so that it uses DDP's process group and arguments. An
    `Exchange` of the unwrapped model behaves like torch's built-in hooks: it needs DDP's process group as its `group`,
    and it always divides by the group size, even within `join(divide_by_initial_world_size=False)`.

    Args:
        state: The `Exchange` of the model.
        bucket: A bucket of gradients, which DDP passes.

    Returns:
        A future of the bucket's averaged gradients. The futures of all buckets complete in the call for the last
        bucket.

    Raises:
        ExchangeError: (RX0640) `state` is not an `Exchange` for the parameters that DDP trains, or another hook has
            changed the dtype of the bucket. `Exchange.all_reduce` lists further errors.

    Example:
        >>> ddp = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 2))
        >>> ddp.register_comm_hook(relaxc.Exchange("four_bits", ddp), relaxc.comm_hook)
        >>> ddp(torch.ones(4, 8)).sum().backward()
    """
    if not isinstance(state, Exchange):
        remedy = "call ddp_model.register_comm_hook(relaxc.Exchange(spec, ddp_model), relaxc.comm_hook)"
        raise ExchangeError("RX0640", f"the state of relaxc.comm_hook is {state!r}, and not an Exchange", remedy)
    return Exchange._take_bucket(state, bucket)  # noqa: SLF001 - DDP needs a function and not a method


def _refuse_other_specs(plan: Plan) -> None:
    if body := next((body for body in plan.manifest.bodies if body.program or body.staleness), None):
        raise ModelError(
            "RX0470",
            f"an Exchange only compresses gradients, but `{body.statement}` must follow the steps of the optimizer",
            'take a spec such as "four_bits", or use relaxc.DistributedDataParallel or plan.attach(model, optimizer)',
        )
