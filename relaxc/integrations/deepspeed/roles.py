"""Infers parameter roles under ZeRO by tracing the model on its first batch. Only the roles need a trace there."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

from relaxc.attach.module_hooks import ModuleHook, outside_of_graph
from relaxc.model.trace.graph import Sample
from relaxc.model.trace.module_roles import roles_of
from relaxc.model.trace.tracer import trace_model
from relaxc.plan.manifest import Manifest, ModelTrace
from relaxc.plan.parameters import names_parts

Roles = Mapping[str, tuple[str, ...]]


def find_roles_in_first_pass(
    model: nn.Module, manifest: Manifest, follow: Callable[[Roles, ModelTrace | None], None]
) -> None:
    """Call `follow` once, with the same roles on all ranks, and with the trace that has given them.

    Only a plan that tests roles and has no trace waits for the first training pass. If the ranks find different roles
    there, the classes of the modules decide.
    """
    if manifest.trace is not None or not any(names_parts(body.selector, ["role"]) for body in manifest.bodies):
        follow(roles_of(model, manifest.trace), manifest.trace)
        return

    def before_pass(module: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        if not torch.is_grad_enabled():
            return
        handle.remove()
        trace = trace_model(module, lambda: Sample(args, kwargs))
        own = roles_of(module, trace)
        of_ranks: list[Any] = [None] * dist.get_world_size()
        dist.all_gather_object(of_ranks, own)
        if any(each != own for each in of_ranks):
            trace = ModelTrace(failure="the traces of the ranks give different roles")
        follow(roles_of(module, trace), trace)

    handle = model.register_forward_pre_hook(ModuleHook(outside_of_graph, before_pass), prepend=True, with_kwargs=True)
