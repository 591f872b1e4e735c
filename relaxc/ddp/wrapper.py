"""A DistributedDataParallel whose workers exchange as a spec says.

Without a spec, the wrapper is torch's own DDP until the run has chosen a plan. So each method that `relaxc run`
overwrites in torch's class calls torch's method as long as `_runs_torch` is true.
"""

from __future__ import annotations

import json
import os
import weakref
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import cached_property
from pathlib import Path
from types import MethodType, SimpleNamespace
from typing import TYPE_CHECKING, Any

import torch
import torch.distributed as dist
from torch import nn
from torch._compile import _disable_dynamo
from torch.distributed.algorithms.join import Joinable, JoinHook
from torch.distributed.utils import _to_kwargs
from torch.nn.parallel.distributed import DistributedDataParallel as TorchDDP

import relaxc
from relaxc import log
from relaxc.ddp import optimizers  # noqa: F401 - its import starts to note optimizers
from relaxc.ddp.arguments import ignored_names, sort_arguments, torch_arguments
from relaxc.ddp.torch_join import EndOfJoin, finish_join_with_ddp, refuse_join_options
from relaxc.errors import ModelError
from relaxc.resources import is_plan
from relaxc.run_environment import ATTACH, SHARDS, SOURCE, SPEC, lacks_plan, note_attached

if TYPE_CHECKING:
    from relaxc.ddp.attacher import Attacher
    from relaxc.ddp.models import GivenModel, ModelWithChoice
    from relaxc.ddp.torch_exchange import DdpReducer

_TORCH: dict[str, Any] = dict(vars(TorchDDP))
"""The methods of torch's class, which `relaxc run` overwrites."""


class DistributedDataParallel(TorchDDP):
    """Wraps a model as torch's DistributedDataParallel does, and exchanges as a spec says.

    Without a spec, the wrapper is torch's own DDP, and only times the steps. If they wait for the network, it tries a
    plan, and keeps the plan only if the steps become faster.

    All workers get the weights of rank 0 when they wrap the model. A named spec is attached in the first forward pass
    that records gradients once an optimizer exists, so all workers must run this pass. The wrapper finds the optimizers
    and the GradScaler itself. If the script replaces them, a named spec restarts from the average of the weights.

    The batch of this pass is traced with torch.export, and the buckets follow the FX graph. If the script needs the
    plan earlier, for example for `model.relaxed.load_state_dict()`, pass `sample=`.

    `module`, `no_sync()`, `require_backward_grad_sync`, `join()` and the keys of `state_dict()` are the same as in DDP.

    Args:
        module: The model.
        *args: The positional arguments of DDP.
        spec: A plan, the path of a plan's folder, which is loaded unless there are `settings`, or an argument for
            `relaxc.compile`, such as the name of a spec. Default: the spec of `relaxc run`.
            Without any spec, the run chooses among plans that only round the gradients.
        settings: Values for the params of the spec.
        advise: Warn once if the workers have different weights.
        **kwargs: The keyword arguments of DDP and of `Plan.attach`. DDP's arguments about buckets and unused parameters
            have no effect on a plan, and no plan takes `mixed_precision`. `broadcast_buffers` applies to persistent
            buffers, if the spec keeps the weights of all workers equal and there is no membership.

    Raises:
        ModelError: (RX0457) The named spec doesn't support one of the arguments.

    Example:
        >>> model = relaxc.DistributedDataParallel(torch.nn.Linear(4, 2), spec="four_bits")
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
    _divide_by_initial_world_size = True
    _in_forward = False
    _watched: GivenModel | ModelWithChoice | None = None
    _torch_reducer: DdpReducer | None = None
    _join: ExitStack | None = None

    def __init__(
        self,
        module: nn.Module,
        *args: Any,
        spec: str | Path | relaxc.Plan | None = None,
        settings: Mapping[str, Any] | None = None,
        advise: bool = True,
        **kwargs: Any,
    ) -> None:
        plan, kwargs = plan_of(spec, settings), json.loads(os.environ.get(ATTACH, "{}")) | kwargs
        if plan is None:
            self._init_with_torch(module, args, kwargs)
        else:
            self._init_with_plan(module, args, kwargs, plan, advise)
        self._given_plan = plan
        advise_unused_shards("a model of DistributedDataParallel")

    def _init_with_torch(self, module: nn.Module, args: Any, kwargs: dict[str, Any]) -> None:
        from relaxc.ddp.attacher import take_model
        from relaxc.ddp.models import refuse_choice

        refuse_choice(module, kwargs)
        of_torch = torch_arguments(_TORCH["__init__"], args, kwargs)
        try:
            arguments = sort_arguments(_TORCH["__init__"], module, args, kwargs)
        except ModelError as error:
            _TORCH["__init__"](self, module, **of_torch)
            self._start_choice({}, obstacle=error.message)
            return
        # relaxc's own broadcast leaves out the tensors that are equal already, which saves minutes on a slow link.
        _TORCH["__init__"](self, module, **of_torch | {"init_sync": False})
        take_model(module, self.process_group if arguments.init_sync else None, arguments.init_sync_buffers)
        self._start_choice(arguments.attach_arguments).start_observer()
        if getattr(self, "_use_python_reducer", False) and type(self).forward is DistributedDataParallel.forward:
            # torch.compile then compiles DDP's own forward and its exchange, and `fullgraph` allows no code of relaxc.
            self.forward = MethodType(_TORCH["forward"], self)  # type: ignore[method-assign]
            log.advise("the run stays with torch's DDP, since torch.compile compiles DDP's exchange")
            note_attached(None)

    def _start_choice(self, arguments: dict[str, Any], obstacle: str = "") -> ModelWithChoice:
        from relaxc.ddp.models import ModelWithChoice
        from relaxc.ddp.torch_exchange import DdpReducer

        self._torch_reducer = DdpReducer(self, _reducer_stand_in(self))
        arguments = {**arguments, "group": self.process_group}
        self._watched = ModelWithChoice(self.module, self._torch_reducer, arguments, obstacle)
        return self._watched

    def _init_with_plan(
        self, module: nn.Module, args: Any, kwargs: dict[str, Any], plan: relaxc.Plan, advise: bool
    ) -> None:
        from relaxc.ddp.models import GivenModel

        nn.Module.__init__(self)  # DDP's own constructor would make a second reducer.
        Joinable.__init__(self)
        arguments = sort_arguments(_TORCH["__init__"], module, args, kwargs)
        self.module = module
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
        self._watched = GivenModel(module, plan, arguments.attach_arguments, advise)
        self._attacher.take_model(arguments.init_sync, arguments.init_sync_buffers)

    @property
    def _runs_torch(self) -> bool:
        return self._watched is None or self._watched.attacher is None

    @property
    def _attacher(self) -> Attacher:
        assert self._watched is not None and self._watched.attacher is not None
        return self._watched.attacher

    @property
    def _wrapped(self) -> GivenModel | ModelWithChoice:
        if self._watched is None:
            raise AttributeError("a subclass has skipped the constructor, so relaxc doesn't know this model")
        return self._watched

    # --- the plan

    @property
    def plan(self) -> relaxc.Plan:
        """The compiled spec.

        Returns:
            The plan of the named spec, or the chosen plan. While torch's own DDP runs, the plan `allreduce`.

        Example:
            >>> relaxc.DistributedDataParallel(model).plan.manifest.spec
            'allreduce.relax'
        """
        return self._wrapped.plan

    @property
    def relaxed(self) -> relaxc.AttachedPlan:
        """The attached plan, for `consensus()`, `state_dict()` and the like.

        Before the first training pass this attaches a named spec, which all workers must do together. Without a spec,
        the result follows the run's choice, and also answers while torch's own DDP runs.

        Returns:
            The attached plan. It stays the same object when the plan restarts.

        Example:
            >>> model = relaxc.DistributedDataParallel(model, spec="local_sgd", advise=False)
            >>> with model.relaxed.consensus():
            ...     torch.save(model.module.state_dict(), f"average{dist.get_rank()}.pt")
        """
        return self._wrapped.relaxed

    @property
    def is_attached(self) -> bool:
        """Whether the plan is attached. One worker may read this property alone.

        Returns:
            False before the first training pass, after `detach()`, and while torch's own DDP runs.

        Example:
            >>> relaxc.DistributedDataParallel(model, spec="four_bits").is_attached
            False
        """
        return self._wrapped.worker is not None

    def attach(self, optimizer: Any = None, **arguments: Any) -> relaxc.AttachedPlan:
        """Attach the plan now, and not in the next training pass. All workers must call it.

        Without a spec, the arguments are kept for a plan that the run may choose.

        Args:
            optimizer: The optimizer or optimizers, if the wrapper should not look for them.
            **arguments: Arguments of `Plan.attach` whose values didn't exist at the wrap, such as `state=[scheduler]`.

        Returns:
            The same object as `relaxed`.

        Raises:
            ModelError: (RX0458) A spec is given, and no optimizer has the model's parameters.
                `Plan.attach` raises further errors.

        Example:
            >>> model = relaxc.DistributedDataParallel(model, spec="four_bits")
            >>> relaxed = model.attach(optimizer, timeout=60)
        """
        return self._wrapped.attach(arguments if optimizer is None else {**arguments, "optimizer": optimizer})

    def detach(self) -> None:
        """Detach the plan, so that `module` is a plain model. All workers must call it.

        The next training pass through the wrapper attaches a named spec anew. Without a spec, the run goes back to
        torch's own DDP, and may choose a plan again.

        Example:
            >>> model = relaxc.DistributedDataParallel(model, spec="four_bits")
            >>> model(torch.ones(4, 8)).sum().backward()
            >>> optimizer.step()
            >>> model.detach()
        """
        self._wrapped.detach()

    # --- forward and backward

    @_disable_dynamo(recursive=False)  # torch.compile compiles the module within, as it does with DDP
    def forward(self, *inputs: Any, **kwargs: Any) -> Any:
        """Call the module. Whether the backward pass exchanges gradients is decided here, as in DDP."""
        runs_torch = self._begin_call(inputs, kwargs)
        try:
            if runs_torch:
                return self._watch_output(_TORCH["forward"](self, *inputs, **kwargs))
            inputs, kwargs = self._before_plan_forward(inputs, kwargs)
            with self._inside_ddp_forward():  # torch.compile then cuts its graph, so that gradients are ready early
                return self._watch_output(self.module(*inputs, **kwargs))
        finally:
            self._end_call()

    @_disable_dynamo
    def _begin_call(self, inputs: tuple[Any, ...], kwargs: dict[str, Any]) -> bool:
        """Let the plan be attached or changed, and return whether torch's DDP serves this call."""
        if self._watched is not None:
            self._watched.before_call(inputs, kwargs, self._require_backward_grad_sync)
        if self._join is not None and self._runs_torch:  # The plan has failed within join().
            self._abandon_join()
        self._in_forward = True
        return self._runs_torch

    @_disable_dynamo
    def _end_call(self) -> None:
        self._in_forward = False
        if self._watched is not None:
            self._watched.after_call()

    @_disable_dynamo
    def _watch_output(self, output: Any) -> Any:
        """Hook the output, so that its backward pass is noticed even if it reaches none of the hooked parameters."""
        if self.find_unused_parameters and self._watched is not None:
            self._watched.watch_output(output)
        return output

    @_disable_dynamo
    def _before_plan_forward(self, inputs: tuple[Any, ...], kwargs: dict[str, Any]) -> tuple[Any, Any]:
        training = torch.is_grad_enabled()
        if training:
            if self._join_config.enable:
                self._enter_join()
            self._attacher.set_sync(self._require_backward_grad_sync)
        if self.broadcast_buffers and self.require_forward_param_sync and self._join is None:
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
        if self._in_forward and self._watched is not None:
            # With manual optimization, Lightning runs backward passes within the forward pass.
            self._watched.set_sync(value)

    @cached_property
    def reducer(self) -> Any:  # type: ignore[override]
        """A stand-in for DDP's reducer. torch's constructor replaces it with the true reducer."""
        return _reducer_stand_in(self)

    @cached_property
    def process_group(self) -> dist.ProcessGroup:  # type: ignore[override]
        """The process group of the workers."""
        return self._attacher.group

    # --- uneven inputs

    def join(
        self, divide_by_initial_world_size: bool = True, enable: bool = True, throw_on_early_termination: bool = False
    ) -> AbstractContextManager[Any]:
        """Let workers have different numbers of batches in the loop within the block. See `AttachedPlan.join`.

        Raises:
            ModelError: (RX0457) The wrapper has a spec, and `divide_by_initial_world_size` is False or
                `throw_on_early_termination` is True.
        """
        join = _TORCH["join"] if self._watched is None or self._torch_reducer else type(self)._join_with_plan  # noqa: SLF001
        return join(self, divide_by_initial_world_size, enable, throw_on_early_termination)

    @contextmanager
    def _join_with_plan(
        self, divide_by_initial_world_size: bool, enable: bool, throw_on_early_termination: bool
    ) -> Iterator[None]:
        if not enable:
            yield
            return
        refuse_join_options(divide_by_initial_world_size, throw_on_early_termination)
        try:
            with self.attach().join():
                yield
        finally:
            self._leave_join()

    def join_hook(self, **kwargs: Any) -> JoinHook:
        """Return the hook by which torch's `Join([model])` works like `join()`."""
        if self._runs_torch:
            return _TORCH["join_hook"](self, **kwargs)  # type: ignore[no-any-return]
        return EndOfJoin(self._end_join)

    @property
    def join_device(self) -> torch.device:
        return self.device if self._runs_torch else torch.device("cpu")

    @property
    def join_process_group(self) -> Any:
        return self.process_group if self._runs_torch else self._own_group

    @cached_property
    def _own_group(self) -> Any:
        """A group of this worker alone. `Join` then waits for nobody, and leaves the waiting to the plan."""
        return dist.new_group([dist.get_rank()], backend="gloo", use_local_synchronization=True)

    def _enter_join(self) -> None:
        if self._join is None:
            self._join = ExitStack()
            self._join.enter_context(self._attacher.attach({}).join())

    def _leave_join(self) -> None:
        Joinable.__init__(self)
        self.require_forward_param_sync = True  # also on a worker that had no batch
        join, self._join = self._join, None
        if join is not None:
            join.close()

    def _abandon_join(self) -> None:
        """End the plan's block as an exception does, without waiting for the other workers."""
        join, self._join = self._join, None
        if join is not None:
            join.__exit__(GeneratorExit, GeneratorExit(), None)

    def _end_join(self) -> None:
        """End a join() block that began with a plan. If the run has gone back to torch, torch's `Join` ends it."""
        if not self._runs_torch:
            self._enter_join()  # A worker without any batch has not entered yet.
            self._leave_join()
            self._wrapped.after_join()
        if self._runs_torch:
            finish_join_with_ddp(self)

    # --- the rest of DDP's interface

    def register_comm_hook(self, state: object, hook: Callable[..., Any]) -> None:
        """Register a hook as DDP does.

        A named spec replaces the hook. Without a spec, a plan may replace only torch's hooks that average and have no
        state. With any other hook, such as PowerSGD's, the run stays with torch's own DDP.
        """
        if self._runs_torch:
            _TORCH["register_comm_hook"](self, state, hook)
        self._note_hook(state, hook)

    def _register_builtin_comm_hook(self, comm_hook_type: Any) -> None:
        if self._runs_torch:
            _TORCH["_register_builtin_comm_hook"](self, comm_hook_type)
        self._note_hook(None, comm_hook_type)

    def _note_hook(self, state: object, hook: Any) -> None:
        from relaxc.ddp.torch_exchange import dtype_of_hook, name_of_hook

        if self._watched is not None:
            self._watched.torch_dtype = dtype_of_hook(hook)
        if self._torch_reducer is not None:
            self._torch_reducer.hook = state, hook
        elif not self._runs_torch:
            log.advise(f"relaxc's spec replaces the communication hook {name_of_hook(hook)}")

    def _set_static_graph(self) -> None:
        if self._runs_torch:
            _TORCH["_set_static_graph"](self)
        elif self._torch_reducer is not None:
            self.static_graph = True  # for the next reducer

    def _get_ddp_logging_data(self) -> dict[str, Any]:
        return _TORCH["_get_ddp_logging_data"](self) if self._runs_torch else {}

    def __getstate__(self) -> dict[str, Any]:
        """Leave out the objects of this process. A copy uses the default group, and attaches its own plan."""
        state = self.__dict__ if vars(self).get("_given_plan") else _TORCH["__getstate__"](self)
        return {name: value for name, value in state.items() if name not in _OF_THIS_PROCESS}

    def __setstate__(self, state: dict[str, Any]) -> None:
        from relaxc.ddp.models import GivenModel

        if state.get("_given_plan") is None:
            _TORCH["__setstate__"](self, state)
            self._start_choice({})
        else:
            nn.Module.__setstate__(self, state)  # type: ignore[no-untyped-call]
            self.require_forward_param_sync = False
            self._watched = GivenModel(self.module, state["_given_plan"], {}, advises=False)


_OF_THIS_PROCESS = (
    "_watched",
    "forward",
    "_torch_reducer",
    "_join",
    "_own_group",
    "reducer",
    "process_group",
    "_compiled_call_impl",
)


def _reducer_stand_in(wrapper: DistributedDataParallel) -> Any:
    """Return the part of DDP's reducer by which Lightning and accelerate ask for an exchange without a forward pass."""
    owner = weakref.proxy(wrapper)
    return SimpleNamespace(
        prepare_for_backward=lambda _outputs: owner._watched.set_sync(True),  # noqa: SLF001
        _rebuild_buckets=lambda: False,
    )


def advise_unused_shards(subject: str) -> None:
    """Warn that `--shards`, if it was given, doesn't apply to `subject`."""
    if os.environ.get(SHARDS) and dist.is_initialized() and dist.get_rank() == 0:
        log.advise(f"--shards doesn't change {subject}: it only cuts a flat mesh of fully_shard into replicas")


def plan_of(spec: str | Path | relaxc.Plan | None, settings: Mapping[str, Any] | None) -> relaxc.Plan | None:
    """Return the plan of `spec`, or else of `relaxc run --spec`. None means that the run chooses its plan."""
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
    return relaxc.load(spec) if is_plan(spec) and not settings else relaxc.compile(spec, settings=settings)
