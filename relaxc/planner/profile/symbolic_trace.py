"""The order in which a forward reads its weights, found by torch.fx without running the model."""

from __future__ import annotations

import inspect
import re
from collections.abc import Iterator, Mapping
from typing import Any

import torch
from torch import fx, nn

from relaxc.errors import ModelError
from relaxc.planner.profile.model_state import preserve_attributes
from relaxc.planner.profile.weight_reads import SHAPE_ONLY, Live, module_name, names_by_id
from relaxc.user_code import describe

_LEAVES = (nn.MultiheadAttention,)
"""Modules of torch that read the parameters of their submodules themselves."""
_NO_READ = SHAPE_ONLY | {"getattr", "size", "dim", "numel"}


class _Tracer(fx.Tracer):
    """Traces into torch's own modules where their submodules have parameters, such as nn.TransformerEncoderLayer."""

    def is_leaf_module(self, m: nn.Module, module_qualified_name: str) -> bool:
        has_parameters_below = any(True for child in m.children() for _ in child.parameters())
        return super().is_leaf_module(m, module_qualified_name) and (not has_parameters_below or isinstance(m, _LEAVES))


def first_readers(model: nn.Module, live: Live) -> dict[str, str]:
    """Map each weight to the module that first reads it, in the order of these reads.

    Arguments of forward that have a default take it. Raises ModelError (RX0421) where torch.fx can't follow the model.
    """
    try:
        with preserve_attributes(model):
            graph = _trace(model)
    except (Exception, SystemExit) as error:
        raise ModelError(
            "RX0421", f"there is no sample, and torch.fx can't follow the model: {describe(error)}", "give a sample"
        ) from error
    operands = _weight_operands(graph, names_by_id(live))
    readers: dict[str, str] = {}
    for node in graph.graph.nodes:
        if _operation(node) not in _NO_READ:
            for name in operands.get(node, ()):
                readers.setdefault(name, _module_of(node))
    return readers


def _trace(model: nn.Module) -> fx.GraphModule:
    bound = inspect.signature(model.forward).bind_partial()
    bound.apply_defaults()
    constants = {n: v for n, v in bound.arguments.items() if v is None or isinstance(v, bool | int | float | str)}
    return fx.GraphModule(model, _Tracer().trace(model, constants))


def _operation(node: fx.Node) -> str:
    return node.target if isinstance(node.target, str) else getattr(node.target, "__name__", "")


def _weight_operands(module: fx.GraphModule, names: Mapping[int, str]) -> dict[fx.Node, list[str]]:
    """The weights that each node takes as arguments or, if the node calls a module, that the module holds."""
    operands: dict[fx.Node, list[str]] = {}
    for node in module.graph.nodes:
        if node.op == "get_attr":
            tensor = _attribute(module, str(node.target))
            for user in node.users if id(tensor) in names else ():
                operands.setdefault(user, []).append(names[id(tensor)])
        elif node.op == "call_module":
            called = module.get_submodule(str(node.target))
            operands.setdefault(node, []).extend(names[id(p)] for p in called.parameters() if id(p) in names)
    return operands


def _attribute(module: torch.nn.Module, target: str) -> Any:
    value: Any = module
    for part in target.split("."):
        value = getattr(value, part)
    return value


def _module_of(node: fx.Node) -> str:
    """The innermost module whose forward contains the node."""
    return next(_enclosing_modules(node), "")


def _enclosing_modules(node: fx.Node) -> Iterator[str]:
    if node.op == "call_module":
        yield module_name(str(node.target))
    for name, *_ in reversed(list(node.meta.get("nn_module_stack", {}).values())):
        yield module_name(re.sub(r"@\d+", "", name))
