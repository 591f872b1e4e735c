"""A DistributedDataParallel whose workers exchange as a spec says."""

from __future__ import annotations

import json
import os
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from functools import cached_property
from pathlib import Path
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

import torch
import torch.distributed as dist
from torch import nn
from torch._compile import _disable_dynamo
from torch.distributed.algorithms.join import Join, Joinable, JoinHook
from torch.distributed.utils import _to_kwargs
from torch.nn.parallel.distributed import DistributedDataParallel as TorchDDP

import relaxc
from relaxc import log
from relaxc.ddp import optimizers  # noqa: F401 - its import starts to note optimizers
from relaxc.ddp.arguments import ignored_names, sort_arguments
from relaxc.errors import ModelError
from relaxc.run_environment import ATTACH, SHARDS, SOURCE, SPEC, lacks_plan

if TYPE_CHECKING:
    from relaxc.ddp.attacher import Attacher

_TORCH_INIT = TorchDDP.__init__
"""The constructor of torch's class, which `relaxc run` overwrites."""


class DistributedDataParallel(TorchDDP):
    """Wraps a model as torch's DistributedDataParallel does, and exchanges as a spec says.

    All workers get the weights of rank 0 when they wrap the model. The plan is attached in the first forward pass that
    records gradients once an optimizer exists, so all workers must run this pass. The wrapper finds the optimizers and
    the GradScaler itself. If the script replaces them, the plan goes on with the new ones and keeps its state.

    The batch of this pass is traced with torch.export, and the buckets follow the FX graph. If the script needs the
    plan earlier, for example for `model.relaxed.load_state_dict()`, pass `sample=`.

    `module`, `no_sync()`, `require_backward_grad_sync`, `join()` and the keys of `state_dict()` are the same as in DDP.

    Args:
        module: The model.
        *args: The positional arguments of DDP.
        spec: A plan, or an argument for `relaxc.compile`, such as the name of a spec. Default: the spec of `relaxc
            run`. Without any spec, the run starts as DDP does, measures its steps and its link, and switches to the
            plan that reaches a loss soonest among the plans that `up_to` allows.
        up_to: The last rung of the ladder that a run without a spec may take, such as "late_updates", or "fastest" for
            all rungs. If `relaxc run` has `--up-to` too, the lower limit holds. If neither is given, the run takes
            only plans that change nothing but the precision of gradients.
        settings: Values for the params of the spec.
        advise: Warn once if the workers have different weights and the spec has no result.
        **kwargs: The keyword arguments of DDP and of `Plan.attach`. DDP's arguments about buckets and unused parameters
            have no effect on the plan, and `mixed_precision` is refused. `broadcast_buffers` applies to persistent
            buffers, if the spec keeps the weights of all workers equal and there is no membership. With local steps
            and a result, it applies only to the first evaluation after training.

    Raises:
        ModelError: (RX0457) relaxc doesn't support one of the arguments.

    Example:
        >>> model = relaxc.DistributedDataParallel(torch.nn.Linear(4, 2), spec="quickstart")
        >>> optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        >>> model(torch.ones(3, 4)).sum().backward()
        >>> optimizer.step()
        >>> model.relaxed.stats()["iterations"]
        1
    """

    # Libraries and subclasses read these attributes of DDP. They describe the behaviour of a plan, or are DDP's
    # defaults. A subclass may skip the constructor.
    static_graph = False
    find_unused_parameters = False
    logger = None
    mixed_precision = None
    dim = 0
    bucket_bytes_cap = 25 << 20
    broadcast_bucket_size = 250 << 20
    is_multi_device_module = use_side_stream_for_tensor_copies = False
    _require_backward_grad_sync = True
    _in_forward = False

    def __init__(
        self,
        module: nn.Module,
        *args: Any,
        spec: str | Path | relaxc.Plan | None = None,
        up_to: str | None = None,
        settings: Mapping[str, Any] | None = None,
        advise: bool = True,
        **kwargs: Any,
    ) -> None:
        nn.Module.__init__(self)  # DDP's own constructor would make a second reducer.
        Joinable.__init__(self)
        arguments = sort_arguments(_TORCH_INIT, module, args, json.loads(os.environ.get(ATTACH, "{}")) | kwargs)
        self.module = module
        if spec is not None and up_to is not None:
            message = "`spec` and `up_to` can't be combined, since `up_to` applies only if the run chooses its plan"
            raise ModelError("RX0457", message, "pass only one of them")
        self._given_plan, self._up_to = plan_of(spec, settings), up_to
        self.device = next(module.parameters(), torch.empty(0)).device
        self.device_type = self.device.type
        self.device_ids = self.output_device = None
        if arguments.device_ids and self.device_type != "cpu":
            self.device_ids = [self.device.index]
            self.output_device = self.device.index
        self.broadcast_buffers = arguments.broadcast_buffers
        self.bucket_bytes_cap = arguments.bucket_bytes
        self.require_forward_param_sync = False
        self.parameters_to_ignore = ignored_names(module)
        self.gradient_as_bucket_view = arguments.attach_arguments.get("gradient_as_bucket_view", False)
        self._join: ExitStack | None = None
        self._attacher = new_attacher(module, self._given_plan, arguments.attach_arguments, advise, up_to)
        self._attacher.take_model(arguments.init_sync, arguments.init_sync_buffers)
        advise_unused_shards("a model of DistributedDataParallel")

    # --- the plan

    @property
    def plan(self) -> relaxc.Plan:
        """The compiled spec.

        Returns:
            The given plan, or the plan that the run has chosen so far.

        Example:
            >>> relaxc.DistributedDataParallel(model).plan.manifest.spec
            'allreduce.relax'
        """
        return self._attacher.plan

    @property
    def relaxed(self) -> relaxc.AttachedPlan:
        """The attached plan, for `consensus()`, `state_dict()` and the like.

        Before the first training pass this attaches the plan, which all workers must do together.

        Returns:
            The attached plan. It stays the same object as long as the same parameters train.

        Example:
            >>> model = relaxc.DistributedDataParallel(model, spec="local_sgd", advise=False)
            >>> with model.relaxed.consensus():
            ...     torch.save(model.module.state_dict(), f"average{dist.get_rank()}.pt")
        """
        return self._attacher.relaxed or self.attach()

    @property
    def is_attached(self) -> bool:
        """Whether the plan is attached. One worker may read this property alone.

        Returns:
            False before the first training pass, and after `detach()`.

        Example:
            >>> relaxc.DistributedDataParallel(model, spec="quickstart").is_attached
            False
        """
        return self._attacher.relaxed is not None

    def attach(self, optimizer: Any = None, **arguments: Any) -> relaxc.AttachedPlan:
        """Attach the plan now, and not in the next training pass. All workers must call it.

        Args:
            optimizer: The optimizer or optimizers, if the wrapper should not look for them.
            **arguments: Arguments of `Plan.attach` whose values didn't exist at the wrap, such as `state=[scheduler]`.

        Returns:
            The attached plan.

        Raises:
            ModelError: (RX0458) No optimizer has the model's parameters. `Plan.attach` raises further errors.

        Example:
            >>> model = relaxc.DistributedDataParallel(model, spec="quickstart")
            >>> relaxed = model.attach(optimizer, timeout=60)
        """
        return self._attacher.attach(arguments if optimizer is None else {**arguments, "optimizer": optimizer})

    def detach(self) -> None:
        """Detach the plan, so that `module` is a plain model. All workers must call it.

        The next training pass through the wrapper attaches the plan anew.

        Example:
            >>> model = relaxc.DistributedDataParallel(model, spec="quickstart")
            >>> model(torch.ones(4, 8)).sum().backward()
            >>> optimizer.step()
            >>> model.detach()
        """
        self._attacher.detach()

    # --- forward and backward

    @_disable_dynamo(recursive=False)  # torch.compile compiles the module within, as it does with DDP
    def forward(self, *inputs: Any, **kwargs: Any) -> Any:
        """Call the module. Whether the backward pass exchanges gradients is decided here, as in DDP."""
        inputs, kwargs = self._before_forward(inputs, kwargs)
        self._in_forward = True
        try:
            with self._inside_ddp_forward():  # torch.compile then cuts its graph, so that gradients are ready early
                return self.module(*inputs, **kwargs)
        finally:
            self._in_forward = False

    @_disable_dynamo
    def _before_forward(self, inputs: tuple[Any, ...], kwargs: dict[str, Any]) -> tuple[Any, Any]:
        training = torch.is_grad_enabled()
        if training:
            is_local = not self._require_backward_grad_sync
            self._attacher.before_training_pass(inputs, kwargs, self._join_config.enable, is_local)
            if self._join_config.enable:
                self._enter_join()
            self._attacher.set_sync(self._require_backward_grad_sync)
        if self.broadcast_buffers and self.require_forward_param_sync:
            self._attacher.broadcast_buffers()
        self.require_forward_param_sync = training and self._require_backward_grad_sync
        if not self.device_ids:
            return inputs, kwargs
        moved_inputs, moved_kwargs = _to_kwargs(inputs, kwargs, self.device, use_side_stream_for_tensor_copies=False)
        return (moved_inputs[0], moved_kwargs[0]) if moved_inputs else ((), {})

    @property
    def require_backward_grad_sync(self) -> bool:
        """Whether the backward pass of the next forward pass exchanges gradients. `no_sync()` sets it to False."""
        return self._require_backward_grad_sync

    @require_backward_grad_sync.setter
    def require_backward_grad_sync(self, value: bool) -> None:
        self._require_backward_grad_sync = value
        if self._in_forward:  # With manual optimization, Lightning runs backward passes within the forward pass.
            self._attacher.set_sync(value)

    @property
    def reducer(self) -> Any:  # type: ignore[override]
        """The part of DDP's reducer by which Lightning and accelerate ask for an exchange without a forward pass."""
        return SimpleNamespace(
            prepare_for_backward=lambda _outputs: self._attacher.set_sync(True), _rebuild_buckets=lambda: False
        )

    @property
    def process_group(self) -> dist.ProcessGroup:  # type: ignore[override]
        """The process group of the workers."""
        return self._attacher.group

    # --- uneven inputs

    @contextmanager
    def join(
        self, divide_by_initial_world_size: bool = True, enable: bool = True, throw_on_early_termination: bool = False
    ) -> Iterator[None]:
        """Let workers have different numbers of batches in the loop within the block. See `AttachedPlan.join`.

        Raises:
            ModelError: (RX0457) `divide_by_initial_world_size` is False, or `throw_on_early_termination` is True.
        """
        if not enable:
            yield
            return
        _refuse_join_options(divide_by_initial_world_size, throw_on_early_termination)
        try:
            with self.attach().join():
                yield
        finally:
            self._leave_join()

    def join_hook(self, **kwargs: Any) -> JoinHook:
        """Return the hook by which torch's `Join([model])` works like `join()`."""
        _refuse_join_options(kwargs.get("divide_by_initial_world_size", True), False)
        return _EndOfJoin(self._enter_join, self._leave_join)

    @property
    def join_device(self) -> torch.device:
        return torch.device("cpu")

    @cached_property
    def join_process_group(self) -> Any:
        """A group of this worker alone. `Join` then waits for nobody, and leaves the waiting to the plan."""
        return dist.new_group([dist.get_rank()], backend="gloo", use_local_synchronization=True)

    def _enter_join(self) -> None:
        if self._join is None:
            _refuse_join_options(True, self._join_config.throw_on_early_termination)
            self._join = ExitStack()
            self._join.enter_context(self.attach().join())

    def _leave_join(self) -> None:
        join, self._join = self._join, None
        Joinable.__init__(self)
        self.require_forward_param_sync = True  # also on a worker that had no batch
        if join is not None:
            join.close()

    # --- the rest of DDP's interface

    def register_comm_hook(self, state: object, hook: Callable[..., Any]) -> None:
        """Warn that the hook is not called, since the spec says how gradients are exchanged."""
        name = getattr(hook, "__name__", hook)
        log.advise(f"relaxc's spec replaces the communication hook {name}")

    def _register_builtin_comm_hook(self, comm_hook_type: Any) -> None:
        self.register_comm_hook(None, comm_hook_type)

    def _set_static_graph(self) -> None:
        pass

    def _get_ddp_logging_data(self) -> dict[str, Any]:
        return {}

    def __getstate__(self) -> dict[str, Any]:
        """Leave out the objects of this process. A copy uses the default group, and attaches its own plan."""
        left_out = ("_attacher", "join_process_group", "_compiled_call_impl")
        return {**{k: v for k, v in self.__dict__.items() if k not in left_out}, "_join": None}

    def __setstate__(self, state: dict[str, Any]) -> None:
        nn.Module.__setstate__(self, state)  # type: ignore[no-untyped-call]
        self.require_forward_param_sync = False
        self._attacher = new_attacher(self.module, self._given_plan, {}, advise=False, up_to=self._up_to)


class _EndOfJoin(JoinHook):
    def __init__(self, enter: Callable[[], None], leave: Callable[[], None]) -> None:
        self._enter = enter
        self._leave = leave

    def post_hook(self, is_last_joiner: bool) -> None:
        self._enter()  # A worker without any batch has not entered yet.
        self._leave()


_TORCH_EXTRACT = Join._extract_dist_info  # noqa: SLF001


def _leave_waiting_to_plan(join: Any) -> None:
    """Let `Join([model, optimizer])` work like `Join([model])`. The plan's join() makes the optimizer's steps itself.

    Raises ModelError (RX0457) if `Join` has the wrapper together with an object that is no optimizer.
    """
    joinables = join._joinables  # noqa: SLF001
    if wrapper := next((joinable for joinable in joinables if hasattr(joinable, "_attacher")), None):
        for other in (joinable for joinable in joinables if joinable is not wrapper):
            if not isinstance(other, torch.optim.Optimizer):
                message = f"Join has a {type(other).__name__} beside the model, and a plan shadows only its own model"
                raise ModelError("RX0457", message, "give Join only one model and its optimizers")
            Joinable.__init__(other)  # type: ignore[arg-type]  # It then sends no notifications.
        join._joinables = [wrapper]  # noqa: SLF001
    _TORCH_EXTRACT(join)


Join._extract_dist_info = _leave_waiting_to_plan  # type: ignore[method-assign, assignment]  # noqa: SLF001


def _refuse_join_options(divide_by_initial_world_size: bool, throw_on_early_termination: bool) -> None:
    if not divide_by_initial_world_size or throw_on_early_termination:
        raise ModelError(
            "RX0457",
            "within join(), a worker without batches counts in each mean and goes on until all have ended",
            "leave divide_by_initial_world_size and throw_on_early_termination at their defaults",
        )


def advise_unused_shards(subject: str) -> None:
    """Warn that `--shards`, if it was given, doesn't apply to `subject`."""
    if os.environ.get(SHARDS) and dist.is_initialized() and dist.get_rank() == 0:
        log.advise(f"--shards doesn't change {subject}: it only cuts a flat mesh of fully_shard into replicas")


def new_attacher(
    module: nn.Module, plan: relaxc.Plan | None, arguments: Mapping[str, Any], advise: bool, up_to: str | None = None
) -> Attacher:
    # Under `relaxc run` each process with torch imports this module. Only processes that wrap a model need the runtime.
    from relaxc.choice.chooser import Chooser
    from relaxc.ddp.attacher import Attacher

    return Attacher(module, Chooser(plan, up_to), arguments, advise)


def plan_of(spec: str | Path | relaxc.Plan | None, settings: Mapping[str, Any] | None) -> relaxc.Plan | None:
    if spec is None and SPEC in os.environ:
        spec = os.environ[SOURCE if lacks_plan() else SPEC]
    if spec is None:
        if settings:
            raise ModelError("RX0457", "the wrapper has settings, but no spec", "pass the spec that has these params")
        return None
    if isinstance(spec, relaxc.Plan):
        if settings:
            raise ModelError("RX0457", "settings can't change a compiled plan", "pass them to relaxc.compile")
        return spec
    return relaxc.compile(spec, settings=settings)
