"""Patches `fully_shard` and `replicate`, which change a model in place and have no wrapper.

The script keeps its mesh, its DTensors and its settings. A plan takes the place of FSDP's all-reduce between the
replicas. The call of the outermost module attaches a named spec, or starts autotuning.
"""

from __future__ import annotations

import json
import os
import weakref
from collections.abc import Callable
from functools import cache, partial, wraps
from typing import TYPE_CHECKING, Any

import torch
from torch import nn
from torch.optim import Optimizer

from relaxc.attach.step_watchers import closure_of, watch_steps
from relaxc.base.run_environment import ATTACH, SPEC
from relaxc.base.torch_compat.objects import all_parameters, never_compiled
from relaxc.base.torch_compat.sharded_parameter import (
    drop_gathered_weights,
    fsdp_groups,
    is_sharded,
    replicas_of,
    sharded_parameters,
    uses_fsdp,
)
from relaxc.errors import ModelError
from relaxc.integrations.ddp.wrapper import DistributedDataParallel, model_of, plan_of
from relaxc.integrations.find_optimizers import find_optimizers
from relaxc.integrations.fsdp.passes import ShardedPasses, expose_plan
from relaxc.integrations.hsdp import flat_mesh
from relaxc.model.parameters import attached_workers, is_attached
from relaxc.model.remedies import COMPOSED_KEY

if TYPE_CHECKING:
    from relaxc.integrations.fsdp.autotuned import FsdpModel

_outermost: weakref.WeakKeyDictionary[nn.Module, Callable[[nn.Module], None]] = weakref.WeakKeyDictionary()
"""The outermost modules that have not trained yet, each with the function that prepares its training."""
_autotuned: weakref.WeakKeyDictionary[nn.Module, FsdpModel] = weakref.WeakKeyDictionary()
"""The modules of `fully_shard` in automatic mode, each with the `FsdpModel` of its outermost module."""
_in_forward: weakref.WeakSet[nn.Module] = weakref.WeakSet()
"""The wrappers of `replicate` whose forward pass is running."""


def _note_outermost(module: nn.Module, prepare: Callable[[nn.Module], None], call: Callable[..., Any]) -> None:
    """Record `module` as outermost, in place of its submodules. `call` is its new `__call__`."""
    from torch._dynamo.eval_frame import skip_code

    skip_code(call.__code__)  # `disable(recursive=False)` does the same, but torch.export refuses it.
    for inner in module.modules():
        _outermost.pop(inner, None)
    _outermost[module] = prepare
    _watch_closures()


@cache
def _watch_closures() -> None:
    watch_steps(_before_step)


@never_compiled
def _before_step(optimizer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
    """Attach before a step whose closure runs the first pass, as in Lightning: the plan must see a whole step."""
    if closure_of(args, kwargs) is not None:
        for module, prepare in list(_outermost.items()):
            prepare(module)
            if (attacher := attacher_of(module)) is not None:
                attacher.before_step(optimizer, args, kwargs)  # Its watcher has missed this step.


def attacher_of(module: nn.Module) -> Any:
    """Return the `Attacher` of a module of `fully_shard` or `replicate` that has a named spec, or else None."""
    prepared = vars(module).get(COMPOSED_KEY)
    return getattr(model_of(prepared) if isinstance(prepared, nn.Module) else prepared, "attacher", None)


# --- fully_shard, and the replicate that is built on FSDP


def patch_fully_shard(source: Any) -> None:
    """Change `source`, the module of torch that defines `fully_shard`, before other code reads its names."""
    init_state = source.FSDPState.init
    register = source.register_fsdp_forward_method

    @wraps(init_state)
    def init_and_note(state: Any, modules: tuple[nn.Module, ...], *args: Any, **kwargs: Any) -> None:
        init_state(state, modules, *args, **kwargs)
        for module in modules:
            _note_outermost(module, _prepare_sharded, call)

    def call(module: nn.Module, *args: Any, **kwargs: Any) -> Any:
        forward = super(source.FSDPModule, module).__call__
        if (model := _begin_call(module, args, kwargs)) is None:
            return forward(*args, **kwargs)
        try:
            return model.watch_backward(module, forward(*args, **kwargs))
        finally:
            model.after_forward()

    @wraps(register)
    def register_and_watch(module: nn.Module, method_name: str) -> None:
        register(module, method_name)
        if isinstance(module, source.FSDPModule):
            method = getattr(module, method_name)
            setattr(module, method_name, wraps(method)(partial(_call_method, module, method)))

    source.register_fsdp_forward_method = register_and_watch
    source.FSDPState.init = init_and_note
    source.FSDPModule.__call__ = call
    source.fully_shard = flat_mesh.with_replicas(source.fully_shard)


def _call_method(module: nn.Module, method: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Call a method of `register_fsdp_forward_method`, which counts as a forward pass of its module."""
    if (model := _begin_call(module, args, kwargs)) is None:
        return method(*args, **kwargs)
    try:
        model.before_method(module)
        return model.watch_backward(module, method(*args, **kwargs))
    finally:
        model.after_forward()


@never_compiled
def _begin_call(module: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> ShardedPasses | None:
    """Return the `ShardedPasses` of `module` if this call is a training forward that no other forward encloses."""
    if not torch.is_grad_enabled() or torch.compiler.is_exporting() or torch._C._current_graph_task_id() != -1:  # noqa: SLF001
        return None
    if module in _autotuned and _autotuned[module].has_new_parameters(module):
        _autotuned[module].remove()
        for part in module.modules():
            _autotuned.pop(part, None)
        _outermost[module] = _prepare_sharded
    if module in _outermost:
        _prepare_sharded(module)
    model: ShardedPasses | None = vars(module).get(COMPOSED_KEY) or _autotuned.get(module)
    if model is None or model.is_in_forward:
        return None
    model.before_forward(module, args, kwargs)
    return model


def _prepare_sharded(module: Any) -> None:
    """Give an outermost module its `ShardedPasses`, if the module has an optimizer and several replicas."""
    # After an evaluation, gathered weights hide the sharded parameters. A model that doesn't train must keep them.
    if not find_optimizers([p for p in (*all_parameters(module), *sharded_parameters(module)) if p.requires_grad]):
        return
    drop_gathered_weights(module)
    trained = [p for p in all_parameters(module) if p.requires_grad]
    del _outermost[module]
    groups = fsdp_groups(module)
    if any(map(is_attached, trained)) or groups.keys().isdisjoint(map(id, trained)):
        return  # The script has attached a plan itself, or FSDP exchanges none of the gradients.
    replicas = {id(p): replicas_of(groups[id(p)]) for p in trained if id(p) in groups}
    group = max(replicas.values(), key=lambda group: 0 if group is None else group.size())
    if group is None or group.size() == 1:
        flat_mesh.suggest_replicas(module, list(_outermost))
        return
    module._get_fsdp_state()._lazy_init()  # noqa: SLF001 - it may move the shards to new memory
    arguments = json.loads(os.environ.get(ATTACH, "{}"))
    if (plan := plan_of(None, None)) is None:
        from relaxc.integrations.fsdp.autotuned import autotune_fsdp  # Only processes that train need the runtime.

        if (autotuned := autotune_fsdp(module, group, arguments)) is not None:
            _autotuned.update({part: autotuned for part in module.modules() if hasattr(part, "_get_fsdp_state")})
        return
    from relaxc.integrations.fsdp.named import ShardedModel

    model = ShardedModel(module, plan, arguments | {"group": group})
    for part in module.modules():
        if hasattr(part, "_get_fsdp_state"):
            vars(part)[COMPOSED_KEY] = model


# --- the replicate that is built on DistributedDataParallel


def patch_replicate(source: Any) -> None:
    """Change `source`, the module of torch that defines `replicate`, so that a named spec sees the whole model.

    torch wraps only a list of the parameters in DistributedDataParallel. That suffices in automatic mode.
    """
    if SPEC not in os.environ:
        return

    def record(state: Any, module: nn.Module, ignored_modules: set[nn.Module], **arguments: Any) -> None:
        _note_outermost(module, lambda module: _wrap(module, state, ignored_modules, arguments), call)

    def call(module: nn.Module, *args: Any, **kwargs: Any) -> Any:
        wrapper = _wrapper_of(module, source.replicate.state(module))
        if wrapper is None:
            return super(source.DDP, module).__call__(*args, **kwargs)
        try:
            return wrapper(*args, **kwargs)
        finally:
            _after_forward(module, wrapper)

    source.DDP.__call__ = call
    state_class = source._ReplicateState  # noqa: SLF001
    state_class.record_init_args = record
    state_class.forward_pre_hook = state_class.forward_post_hook = lambda *_: None


@never_compiled
def _wrapper_of(module: nn.Module, state: Any) -> DistributedDataParallel | None:
    """Return the wrapper through which this call must go, or None if the call comes from the wrapper or its trace."""
    if module in _outermost:
        _outermost[module](module)
    wrapper: DistributedDataParallel | None = vars(module).get(COMPOSED_KEY)
    if wrapper is None or wrapper in _in_forward or torch.compiler.is_exporting():
        return None
    wrapper.require_backward_grad_sync = not state._no_sync  # noqa: SLF001
    _in_forward.add(wrapper)
    return wrapper


@never_compiled
def _after_forward(module: nn.Module, wrapper: DistributedDataParallel) -> None:
    _in_forward.discard(wrapper)
    if attacher_of(module) is not None and wrapper.is_attached:
        expose_plan(module, wrapper.relaxed)


def _wrap(module: nn.Module, state: Any, ignored_modules: set[nn.Module], arguments: dict[str, Any]) -> None:
    ignores = any(p.requires_grad for ignored in ignored_modules for p in all_parameters(ignored))
    if ignores or uses_fsdp(module) or any(map(is_sharded, all_parameters(module))):
        raise ModelError(
            "RX0457",
            "replicate() leaves out or shards some parameters, but a plan serves all parameters of its model",
            "replicate only the modules whose parameters all workers share, or call fully_shard on the whole model",
        )
    del _outermost[module]
    device = arguments.pop("device_id", None)
    arguments.update(device_ids=None if device is None else [device], broadcast_buffers=False)  # as replicate() does
    wrapper = vars(module)[COMPOSED_KEY] = DistributedDataParallel(module, **arguments)
    for hook_args, hook_kwargs in state._comm_hook_args:  # noqa: SLF001
        wrapper.register_comm_hook(*hook_args, **hook_kwargs)


# --- torch.distributed.checkpoint


def save_first_replica(source: Any) -> None:
    """Change `source`, the module of torch that decides which rank saves a tensor that several ranks have.

    torch spreads such tensors over the ranks. With local steps, Adam's two moments could then come from different
    replicas, and a weight whose second moment is 0 would get a huge update after the resume.
    """
    deduplicate = source.dedup_save_plans

    def save_to_lowest_rank(all_plans: Any, *args: Any, **kwargs: Any) -> Any:
        if all(worker.scheduled.manifest.keeps_replicas_equal for worker in attached_workers()):
            return deduplicate(all_plans, *args, **kwargs)
        return deduplicate(all_plans, save_to_lowest_rank=True)

    source.dedup_save_plans = save_to_lowest_rank
