"""Parameters of which a worker has a part: the DTensors that `fully_shard` and tensor parallelism make.

A worker of the plan is then a replica of the model. Each of its ranks exchanges its part with the ranks that have the
same part in the other replicas.
"""

from __future__ import annotations

import sys
import weakref
from collections import OrderedDict
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from math import prod
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.hooks import RemovableHandle

from relaxc.training.model.callbacks import NO_PASS, current_pass, queue_last


def is_sharded(tensor: Any) -> bool:
    """Whether this is a DTensor. The class is looked up in `sys.modules`, since importing it takes long."""
    module = sys.modules.get("torch.distributed.tensor")
    return module is not None and isinstance(tensor, module.DTensor)


def local_part(tensor: torch.Tensor) -> torch.Tensor:
    """Return this rank's part of a DTensor, without a copy. Other tensors are returned as they are."""
    return tensor._local_tensor if is_sharded(tensor) else tensor  # type: ignore[attr-defined]  # noqa: SLF001 - to_local() takes longer


def as_dtensor(part: torch.Tensor, like: Any) -> Any:
    """Return a DTensor whose local part is `part`, with the mesh and the layout of `like`.

    Unlike `DTensor.from_local`, this function doesn't move a part from host memory to the device.
    """
    whole = torch.empty(like.shape, device="meta")
    described = type(like).from_local(
        part.to("meta"), like.device_mesh, like.placements, run_check=False, shape=whole.shape, stride=whole.stride()
    )
    return type(like)(part, described._spec, requires_grad=False)  # noqa: SLF001


def part_of(parameter: Any) -> tuple[int, int]:
    """Return the number of this rank's part of a DTensor, and the number of parts. Copies have the same number."""
    number, parts = 0, 1
    coordinate = parameter.device_mesh.get_coordinate()
    for size, position, placement in zip(parameter.device_mesh.shape, coordinate, parameter.placements, strict=True):
        if hasattr(placement, "dim"):
            number = number * size + position
            parts = parts * size
    return number, parts


def first_element(parameter: Any) -> int:
    """Return the position of this rank's first element in the whole parameter, if its rows are divided.

    Random numbers depend on the position. If columns are divided, the result is no true position, but it still differs
    between parts.
    """
    largest: list[int] = list(parameter.shape)
    for size, placement in zip(parameter.device_mesh.shape, parameter.placements, strict=True):
        if hasattr(placement, "dim"):
            largest[placement.dim] = -(-largest[placement.dim] // size)
    return part_of(parameter)[0] * prod(largest)


class Fragment(nn.Parameter):
    """The flat part of a parameter that a rank has, if a library such as DeepSpeed shards without DTensors."""

    whole_shape: tuple[int, ...]
    replica: dist.ProcessGroup
    """The ranks that together have the whole parameter."""

    @classmethod
    def of(cls, part: torch.Tensor, whole_shape: Sequence[int], replica: dist.ProcessGroup) -> Fragment:
        """Return a fragment that shares the memory of `part`."""
        fragment = cls(part)
        fragment.whole_shape, fragment.replica = tuple(whole_shape), replica
        return fragment


class ShardedParameter:
    """Access to this rank's part of a DTensor, for the C++ runtime's `ShardedSource`.

    `.grad` of the DTensor is the only gradient: the loop, the optimizer and FSDP read and replace it.
    """

    def __init__(self, parameter: nn.Parameter, fsdp_group: Any, worker_ranks: Collection[int]) -> None:
        """`fsdp_group` is FSDP's object for the parameters that it gathers together. None without FSDP."""
        self._replaces_all_reduce = has_replicas(fsdp_group, worker_ranks)
        self._fsdp_group = None if fsdp_group is None else weakref.ref(fsdp_group)  # it holds the modules
        self.parameter = parameter
        self.local = local_part(parameter)
        self.offset = first_element(parameter)
        self._handles: list[Any] = []
        self._terms: _GradientTerms | None = None

    @property
    def grad(self) -> torch.Tensor | None:
        gradient = self.parameter.grad
        return None if gradient is None else local_part(gradient)

    @grad.setter
    def grad(self, value: torch.Tensor | None) -> None:
        gradient: Any = self.parameter.grad
        if value is None:
            self.parameter.grad = None
        elif gradient is None:
            parameter: Any = self.parameter  # DTensor.from_local() would take 150 us
            parameter.grad = type(parameter)(value, parameter._spec, requires_grad=False)  # noqa: SLF001
        else:
            gradient._local_tensor = value  # noqa: SLF001 - as FSDP does

    def connect(self, before: Callable[[], None], on_ready: Callable[[], None]) -> None:
        """Call `before` before anything is added to the gradient, and `on_ready` when the gradient is complete.

        The gradient is complete when FSDP has summed it over this replica's ranks during backward(). After
        `set_requires_all_reduce(False)` the loop accumulates, so `on_ready` is not called.
        """
        alive = weakref.ref(self)  # the garbage collector doesn't see the objects that the hooks of a tensor hold

        def complete() -> None:
            if (source := alive()) is not None and not source._accumulates():  # noqa: SLF001
                source._complete_sum()  # noqa: SLF001
                on_ready()

        def ready(_parameter: torch.Tensor) -> None:
            if (source := alive()) is not None and (terms := source._terms) is not None:  # noqa: SLF001
                terms.add(complete)
            else:
                complete()

        self._handles = [
            self.parameter.register_hook(lambda _gradient: before()),  # type: ignore[no-untyped-call]
            self.parameter.register_post_accumulate_grad_hook(ready),  # type: ignore[no-untyped-call]
        ]
        if self._fsdp_group is not None and (group := self._fsdp_group()) is not None:
            self._handles.append(_before_reduction(group, before, self._replaces_all_reduce))
            self._terms = _GradientTerms(self.parameter, group.post_backward)

    def disconnect(self) -> None:
        for handle in self._handles:
            handle.remove()
        self._terms = None

    def connected(self) -> bool:
        """Whether the parameter still has the memory that it had at attach."""
        current = local_part(self.parameter)
        return current is self.local or (
            current.dtype == self.local.dtype and current.data_ptr() == self.local.data_ptr()
        )

    def _accumulates(self) -> bool:
        group = None if self._fsdp_group is None else self._fsdp_group()
        return group is not None and not group.all_reduce_grads

    def _complete_sum(self) -> None:
        """Redistribute the gradient to the parameter's placements. Sequence parallelism leaves it as a partial sum."""
        gradient: Any = self.parameter.grad
        placements = self.parameter.placements  # type: ignore[attr-defined]
        if gradient is not None and gradient.placements != placements:
            self.parameter.grad = gradient.redistribute(gradient.device_mesh, placements)


class _HookedReduction:
    """Replaces the method in which an FSDP group adds to the sharded gradients. FSDP runs no hook before it adds."""

    def __init__(self, group: Any) -> None:
        self._group = group
        self._post_backward = group.post_backward
        self.hooks: OrderedDict[int, Callable[[], None]] = OrderedDict()
        self.replaces_all_reduce = False
        """Whether the attached plan replaces FSDP's all-reduce between the replicas."""
        self.is_running = False
        self.last_pass = NO_PASS

    def __call__(self, *arguments: Any) -> None:
        for hook in self.hooks.values():
            hook()
        self.is_running, self.last_pass = True, current_pass()
        try:
            with _without_all_reduce(self._group) if self.hooks and self.replaces_all_reduce else nullcontext():
                self._post_backward(*arguments)
        finally:
            self.is_running = False


class _GradientTerms:
    """Finds the last term that a backward pass adds to the gradient of a parameter of FSDP.

    FSDP adds the gradient of the gathered weights. If the loss also uses the sharded weights, as a penalty does,
    autograd adds a second term, before or after FSDP's term. Both run the parameter's hooks.
    """

    def __init__(self, parameter: nn.Parameter, reduction: _HookedReduction) -> None:
        self._accumulator = torch.autograd.graph.get_gradient_edge(parameter).node
        self._reduction = weakref.proxy(reduction)  # it holds the modules
        self._pass_of_fsdp = self._pass_of_autograd = NO_PASS

    def add(self, complete: Callable[[], None]) -> None:
        """Note a term, and call `complete` when no other term follows in this pass."""
        current = current_pass()
        if self._reduction.is_running:
            self._pass_of_fsdp = current
            if self._pass_of_autograd == current or not self._is_in_graph():
                complete()
            return
        self._pass_of_autograd = current
        if self._pass_of_fsdp == current:
            complete()
            return

        def complete_without_fsdp() -> None:
            if self._reduction.last_pass < current:
                complete()

        # FSDP's last reductions run in a callback that may not be queued yet.
        queue_last(complete_without_fsdp)

    def _is_in_graph(self) -> bool:
        return current_pass() != NO_PASS and torch._C._will_engine_execute_node(self._accumulator)  # noqa: SLF001


@contextmanager
def _without_all_reduce(group: Any) -> Iterator[None]:
    """Let an FSDP group reduce only within its replica during the block."""
    replicas = replicas_of(group)
    own_hook = group._all_reduce_hook  # noqa: SLF001 - it has no public getter

    def multiply(gradients: torch.Tensor) -> None:
        gradients.mul_(replicas.size())
        if own_hook is not None:
            own_hook(gradients)

    # The script's factor expects a sum over the replicas, but a plan takes their mean. `multiply` makes up for this.
    if getattr(group, "gradient_divide_factor", None) is not None:
        group._all_reduce_hook = multiply  # noqa: SLF001
    group.mesh_info.replicate_process_group = None
    try:
        yield
    finally:
        group.mesh_info.replicate_process_group = replicas
        group._all_reduce_hook = own_hook  # noqa: SLF001


def replicas_of(fsdp_group: Any) -> Any:
    """Return the process group in which FSDP all-reduces, or None if its mesh has no dimension of replicas."""
    return getattr(getattr(fsdp_group, "mesh_info", None), "replicate_process_group", None)


def has_replicas(fsdp_group: Any, worker_ranks: Collection[int]) -> bool:
    """Whether FSDP all-reduces over exactly the workers of a plan. The plan then takes the place of this all-reduce."""
    replicas = replicas_of(fsdp_group)
    return replicas is not None and set(dist.get_process_group_ranks(replicas)) == set(worker_ranks)


def _before_reduction(group: Any, hook: Callable[[], None], replaces_all_reduce: bool) -> RemovableHandle:
    if not isinstance(group.post_backward, _HookedReduction):
        group.post_backward = _HookedReduction(group)
    group.post_backward.replaces_all_reduce = replaces_all_reduce
    handle = RemovableHandle(group.post_backward.hooks)
    group.post_backward.hooks[handle.id] = hook
    return handle


def _fsdp_modules(model: nn.Module) -> list[Any]:
    module = sys.modules.get("torch.distributed.fsdp")
    return [m for m in model.modules() if isinstance(m, module.FSDPModule)] if module is not None else []


def _groups_of(module: Any) -> list[Any]:
    state = module._get_fsdp_state()  # noqa: SLF001 - there is no public name
    # Older versions of torch have one group for each module.
    return list(filter(None, getattr(state, "_fsdp_param_groups", None) or [state._fsdp_param_group]))  # noqa: SLF001


def fsdp_groups(model: nn.Module) -> dict[int, Any]:
    """Return FSDP's group of each sharded parameter, by the id of the parameter."""
    groups = [group for module in _fsdp_modules(model) for group in _groups_of(module)]
    return {id(p.sharded_param): group for group in groups for p in group.fsdp_params}


def fsdp_policies(model: nn.Module) -> dict[int, Any]:
    """Return FSDP's `MixedPrecisionPolicy` of each sharded parameter, by the id of the parameter."""
    return {id(p.sharded_param): p.mp_policy for group in set(fsdp_groups(model).values()) for p in group.fsdp_params}


def sharded_parameters(model: nn.Module) -> list[nn.Parameter]:
    """Return FSDP's sharded parameters, also while the model holds gathered weights in their place."""
    groups = [group for module in _fsdp_modules(model) for group in _groups_of(module)]
    return [parameter.sharded_param for group in groups for parameter in group.fsdp_params]


def uses_fsdp(model: nn.Module) -> bool:
    """Whether `fully_shard` was called on a module of the model."""
    return bool(_fsdp_modules(model))


def drop_gathered_weights(model: nn.Module) -> None:
    """Let FSDP gather the weights again before the next forward, since they have changed outside of a step.

    After a forward pass without a backward pass, FSDP keeps the gathered weights of the outermost module.
    """
    for module in _fsdp_modules(model):
        for group in _groups_of(module):
            group.wait_for_unshard()  # The script may have begun to gather, with unshard(async_op=True).
        module.reshard()
