"""Hooks into FSDP2: detects when a sharded gradient is fully reduced, and disables HSDP's all-reduce for a plan."""

from __future__ import annotations

import weakref
from collections import OrderedDict
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from typing import Any

import torch
from torch import nn
from torch.utils.hooks import RemovableHandle

from relaxc.base.torch_compat.callbacks import NO_PASS, current_pass, queue_last, weak_call
from relaxc.base.torch_compat.objects import never_compiled
from relaxc.base.torch_compat.sharded_parameter import is_sharded, replicas_of


def hook_sharded(
    parameter: nn.Parameter, group: Any, on_ready: Callable[[], None], replaces_all_reduce: Callable[[], bool] | None
) -> list[RemovableHandle]:
    """Call `on_ready` when the ranks of this replica have summed the gradient of a DTensor, and return the handles.

    After `set_requires_all_reduce(False)` the loop accumulates, so `on_ready` is not called.

    Args:
        parameter: The DTensor.
        group: FSDP's object for the parameters that it gathers together. None without FSDP.
        on_ready: The function to call.
        replaces_all_reduce: Returns whether a plan averages over the replicas now. None if FSDP has no such all-reduce.
    """
    if group is None:
        return [parameter.register_post_accumulate_grad_hook(lambda _: on_ready())]  # type: ignore[no-untyped-call]
    if not isinstance(group.post_backward, _HookedReduction):
        group.post_backward = _HookedReduction(group)
    terms = _GradientTerms(parameter, group.post_backward)
    weak_group = weakref.proxy(group)  # It holds the modules, and the garbage collector doesn't see a tensor's hooks.

    def complete() -> None:
        if weak_group.all_reduce_grads:
            on_ready()

    add_term = weak_call(terms.add)
    group.post_backward.terms[id(parameter)] = terms
    handles = [parameter.register_post_accumulate_grad_hook(lambda _: add_term(complete))]  # type: ignore[no-untyped-call]
    if replaces_all_reduce is not None:
        handles.append(RemovableHandle(group.post_backward.replacements))
        group.post_backward.replacements[handles[-1].id] = replaces_all_reduce
    return handles


def complete_sum(parameter: Any) -> None:
    """Redistribute a gradient to its parameter's placements. Sequence parallelism leaves it as a partial sum."""
    gradient = parameter.grad
    if is_sharded(gradient) and gradient.placements != parameter.placements:
        parameter.grad = gradient.redistribute(gradient.device_mesh, parameter.placements)


class _HookedReduction:
    """Replaces the method in which an FSDP group adds to the sharded gradients."""

    def __init__(self, group: Any) -> None:
        self._group = group
        self.reduce = group.post_backward
        self.replacements: OrderedDict[int, Callable[[], bool]] = OrderedDict()
        """Functions that return whether a plan replaces FSDP's all-reduce between the replicas."""
        self.terms: dict[int, _GradientTerms] = {}
        """Keeps each `_GradientTerms` alive. A parameter's hook can't do so, since the object holds the parameter."""
        self.is_running = False
        self.last_pass = NO_PASS

    @never_compiled  # like the method that it replaces
    def __call__(self, *arguments: Any) -> None:
        is_replaced = any(replaces() for replaces in self.replacements.values())
        self.is_running, self.last_pass = True, current_pass()
        try:
            with _without_all_reduce(self._group) if is_replaced else nullcontext():
                self.reduce(*arguments)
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
