"""Records which module holds each parameter and buffer, and detects if the script replaces a parameter or module."""

from collections.abc import Iterator, Sequence
from typing import Any

from torch import nn

from relaxc.base.torch_compat.objects import all_parameters, own_modules, own_parameters, persistent_buffer_names
from relaxc.base.torch_compat.sharded_parameter import fsdp_groups, is_sharded
from relaxc.errors import ModelError
from relaxc.model.remedies import begin_again

Place = tuple[dict[str, Any], str, object, str]
"""Where a module holds a parameter or a child: the dictionary, the key, the value, and the name for messages."""


def refuse_replaced(model: nn.Module, places: Sequence[Place]) -> None:
    """Raises ModelError if a parameter or module was replaced or sharded after attach.

    Temporary replacements by torch.func.functional_call are allowed, because their gradients still reach the original
    parameters.
    """
    for members, name, original, path in places:
        current = members.get(name)
        if current is original or (current is not None and not isinstance(current, nn.Module | nn.Parameter)):
            continue
        if current is None and any(member is original for member in members.values()):
            continue  # torch.nn.utils.prune keeps the parameter under another name
        if _mesh_dimensions(current) > _mesh_dimensions(original):
            raise ModelError(
                "RX0409",
                "the model was sharded after training began, so its gradients are not exchanged",
                "call fully_shard first, then create the optimizer, then begin to train",
            )
        message = f"{path} was replaced after training began, so its gradients are not exchanged"
        raise ModelError("RX0413", message, begin_again(model))


def _mesh_dimensions(value: Any) -> int:
    """Return the number of dimensions of a DTensor's mesh, or 0 for any other value."""
    return int(value.device_mesh.ndim) if is_sharded(value) else 0


def parameter_places(model: nn.Module, trained: Sequence[nn.Parameter]) -> Iterator[Place]:
    """Yield the place of each trained parameter, and of each module that contains a trained parameter.

    FSDP's parameters are skipped, since FSDP replaces them in each pass. relaxc/attach/fsdp_groups.py checks them.
    """
    ids, of_fsdp = {id(p) for p in trained}, fsdp_groups(model)
    for prefix, module in model.named_modules():
        path = f"{prefix}." if prefix else ""
        for name, parameter in own_parameters(module).items():
            if id(parameter) in ids and id(parameter) not in of_fsdp:
                yield own_parameters(module), name, parameter, f"parameter {path}{name}"
        for name, child in own_modules(module).items():
            if child is not None and any(id(p) in ids for p in all_parameters(child)):
                yield own_modules(module), name, child, f"module {path}{name}"


def buffer_places(model: nn.Module) -> Iterator[tuple[str, tuple[nn.Module, str]]]:
    """Yield the name of each persistent buffer with its module and key, since a model may replace the tensor."""
    for prefix, module in model.named_modules():
        for key in persistent_buffer_names(module):
            yield f"{prefix}.{key}".removeprefix("."), (module, key)
