"""Helpers that inspect single nodes of an FX graph from torch.export."""

from __future__ import annotations

from torch import fx

from relaxc.plan.parameters import plain_name

REGIONS = {"wrap_with_set_grad_enabled": 1, "wrap_with_autocast": 4}
"""The operations that run an inner graph, and the index of that graph in their arguments. The graph's inputs follow."""


def name_of(node: fx.Node) -> str:
    """Return the name of the operation, such as "add" for both `aten.add.Tensor` and `aten.add_.Tensor`."""
    return str(getattr(node.target, "__name__", "")).partition(".")[0].removesuffix("_")


def operands_of(node: fx.Node) -> list[fx.Node]:
    """Return the inputs whose values the operation reads, and not only their shape or dtype."""
    name = name_of(node)
    if name.startswith(("new_", "_assert")) or name.endswith("_like"):
        return []
    return node.all_input_nodes[:1] if name.endswith("_as") else node.all_input_nodes


def module_of(node: fx.Node) -> str:
    """Return the innermost module around the node. A compiled module counts as a whole, without submodules."""
    path, _ = next(reversed(node.meta.get("nn_module_stack", {}).values()), ("", ""))
    return plain_name(f"{path}.".partition("_orig_mod.")[0]).removeprefix("model.").strip(".")
