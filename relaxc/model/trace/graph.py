"""Exports a model with torch.export, and derives from the FX graph when each weight is read and its gradient ready.

Autograd visits the operations in reverse order. So a gradient is ready when the backward pass reaches the weight's
first differentiable use: if that use is at 20 % of the forward pass, the gradient is ready at 80 % of the backward one.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterator, Mapping
from functools import cache
from types import FunctionType
from typing import Any, NamedTuple

import torch
import torch.utils.checkpoint
import torch.utils.deterministic
from torch import fx, nn
from torch.overrides import TorchFunctionMode

from relaxc.base.torch_compat.export import ignore_compiled_modules, remove_hooks, replace_tensors
from relaxc.base.torch_compat.objects import all_parameters
from relaxc.base.torch_compat.tensors import tree_map
from relaxc.model.trace.answers import Answers
from relaxc.model.trace.graph_roles import read_roles
from relaxc.model.trace.module_roles import whole_shape
from relaxc.model.trace.nodes import REGIONS, module_of, name_of, operands_of
from relaxc.plan.manifest import ModelTrace, WeightUse
from relaxc.plan.parameters import plain_name

OPERATIONS_PER_SECOND = 1e11
BYTES_PER_SECOND = 1e10
CALL_SECONDS = 1e-6
"""Assumed speeds. Only their ratios are realistic, so they give an operation's fraction of a pass, but not its time."""


class Sample(NamedTuple):
    """The arguments of one call of the model."""

    args: tuple[Any, ...]
    kwargs: Mapping[str, Any] = {}


def as_sample(value: Any) -> Sample:
    """Convert a sequence to positional arguments, a mapping to keyword arguments, and other values to one argument."""
    if isinstance(value, Sample):
        return value
    if isinstance(value, Mapping):
        return Sample((), {str(k): v for k, v in value.items()})
    return Sample(tuple(value) if isinstance(value, tuple | list) else (value,))


def tensors_in(value: Any) -> Iterator[torch.Tensor]:
    """Yield the tensors in nested mappings, sequences and data classes. Other objects, such as caches, have none."""
    if isinstance(value, torch.Tensor):
        yield value
    elif isinstance(value, Mapping | tuple | list):
        for part in value.values() if isinstance(value, Mapping) else value:
            yield from tensors_in(part)
    elif dataclasses.is_dataclass(value) and not isinstance(value, type):
        yield from tensors_in([getattr(value, field.name) for field in dataclasses.fields(value)])


def export_model(model: nn.Module, sample: Sample, answers: Answers) -> torch.export.ExportedProgram:
    """Return the graph of a call of the model. In it, the names of parameters and modules begin with `model.`.

    This function changes the model and torch, so it must run in the forked process of tracer.py. A fork can't use a GPU
    or other workers, so the model is traced without shards, as if it were on a CPU.
    """
    placeholder_of = cache(lambda tensor: _placeholder(tensor, isinstance(tensor, nn.Parameter)))  # keeps weights tied
    remove_hooks(model)
    is_sharded = any(hasattr(parameter, "device_mesh") for parameter in all_parameters(model))
    for module in model.modules():
        if is_sharded and isinstance(vars(module).get("forward"), FunctionType):
            del module.forward  # torchtitan wraps forward() to redistribute DTensors
        replace_tensors(module, placeholder_of)
        _skip_metrics(module)
    device = getattr(torch.accelerator.current_accelerator(), "type", "cpu")
    if torch.is_autocast_enabled(device):
        torch.set_autocast_enabled("cpu", True)
    # These parts need a device, other workers or a compiler. Their replacements read the same weights.
    torch.cuda.is_available = lambda: False
    nn.SyncBatchNorm.forward = nn.BatchNorm1d.forward  # type: ignore[method-assign]
    torch.utils.checkpoint.CheckpointFunction.apply = lambda function, _, *args: function(*args)  # type: ignore[method-assign]
    ignore_compiled_modules()
    with torch.enable_grad():
        return torch.export.export(_Call(model, sample, answers), (), strict=False)


def _skip_metrics(module: nn.Module) -> None:
    """Replace Lightning's logging and torchmetrics' metrics, which copy tensors and may wait for other workers."""

    def nothing(*_args: Any, **_kwargs: Any) -> None:
        pass

    def number(*args: Any, **kwargs: Any) -> torch.Tensor:  # It depends on its inputs, since a metric may be the loss.
        return sum((tensor.float().mean() for tensor in tensors_in((args, kwargs))), torch.empty(()))

    for base in type(module).__mro__:
        match base.__module__.partition(".")[0], base.__name__:
            case "lightning" | "pytorch_lightning", "LightningModule":
                vars(module).update(log=nothing, log_dict=nothing)
            case "torchmetrics", "Metric":
                vars(module).update(forward=number, compute=number, update=nothing)
            case "torchmetrics", "MetricCollection":
                vars(module).update(update=nothing)


def _placeholder(tensor: torch.Tensor, is_parameter: bool = False) -> Any:
    """Return a plain CPU tensor with the whole shape of `tensor`. Its memory is never touched, so it takes none."""
    torch.utils.deterministic.fill_uninitialized_memory = False  # type: ignore[attr-defined]
    empty = torch.empty(whole_shape(tensor), dtype=tensor.dtype, device="cpu")
    return nn.Parameter(empty, tensor.requires_grad) if is_parameter else empty


class _Call(nn.Module):
    """Calls the model. torch.export would refuse arguments and outputs of unknown classes, such as caches."""

    def __init__(self, model: nn.Module, sample: Sample, answers: Answers) -> None:
        super().__init__()
        self.model = model
        self._call = lambda: answers.call(lambda: _call_on_cpu(model, sample))

    def forward(self) -> list[torch.Tensor]:
        return list(tensors_in(self._call()))  # type: ignore[no-untyped-call]


def _call_on_cpu(model: nn.Module, sample: Sample) -> Any:
    with OnCpu():
        return model(*sample.args, **sample.kwargs)


class OnCpu(TorchFunctionMode):
    """Runs torch's functions on the CPU: replaces other devices in their arguments, and tensors on these devices."""

    def __torch_function__(self, func: Callable[..., Any], types: Any, args: Any = (), kwargs: Any = None) -> Any:
        args, kwargs = tree_map(_on_cpu, (args, kwargs or {}))
        name = getattr(func, "__name__", "")
        if name == "cuda" or (name == "to" and type(args[-1]) is int):
            return args[0]
        return func(*args, **kwargs | ({"device": "cpu"} if "device" in kwargs else {}))


def _on_cpu(value: Any) -> Any:
    if isinstance(value, torch.Tensor):
        if not value.is_cpu or hasattr(value, "device_mesh"):  # a DTensor would need other workers
            return _placeholder(value)
        # A DataLoader's batches are in shared memory, where a write of this fork would change the script's batch.
        is_shared = type(value) is torch.Tensor and value.layout is torch.strided and value.is_shared()  # type: ignore[no-untyped-call]
        return value.clone() if is_shared else value
    is_device = isinstance(value, torch.device) or (isinstance(value, str) and value.startswith("cuda"))
    return torch.device("cpu") if is_device else value


class _Operation(NamedTuple):
    node: fx.Node
    weights: list[str]
    has_gradient: bool


def read_graph(exported: torch.export.ExportedProgram, model: nn.Module) -> ModelTrace:
    """Return the trace of `model`, whose graph is `exported`. Tied weights have their first name."""
    first_names = {id(tensor): plain_name(name) for name, tensor in model.named_parameters()}
    names = {f"model.{n}": first_names[id(p)] for n, p in model.named_parameters(remove_duplicate=False)}
    inputs = exported.graph_signature.inputs_to_parameters
    weights = {node: names[inputs[node.name]] for node in exported.graph.nodes if node.name in inputs}
    reads: dict[str, tuple[float, str]] = {}
    gradients: dict[str, float] = {}
    seconds = 0.0
    for operation in _operations(exported.graph_module, weights, has_gradient=True):
        for name in operation.weights:
            reads.setdefault(name, (seconds, module_of(operation.node)))
            if operation.has_gradient:
                gradients.setdefault(name, seconds)
        seconds += _seconds(operation.node)
    ready = {name: 1 - start / seconds for name, start in gradients.items()}
    uses = {name: WeightUse(ready.get(name), start / seconds, module) for name, (start, module) in reads.items()}
    if not uses:
        return ModelTrace(failure="the FX graph reads no weight of the model")
    shapes = {plain_name(name): whole_shape(tensor) for name, tensor in model.named_parameters()}
    return ModelTrace(uses, roles=read_roles(exported.graph_module, weights, shapes))


def count_reads(exported: torch.export.ExportedProgram) -> int:
    """Return how often the graph reads a weight."""
    inputs = exported.graph_signature.inputs_to_parameters
    return sum(len(node.users) for node in exported.graph.nodes if node.name in inputs)


def _operations(module: fx.GraphModule, weights: Mapping[fx.Node, str], has_gradient: bool) -> Iterator[_Operation]:
    """Yield the operations in order, including inner graphs. `weights` has the name of each input that is a weight."""
    in_backward = _nodes_in_backward(module.graph) if has_gradient else set()
    for node in module.graph.nodes:
        if (position := REGIONS.get(name_of(node))) is not None:
            inner = getattr(module, node.args[position].target)
            inputs = zip(inner.graph.find_nodes(op="placeholder"), node.args[position + 1 :], strict=True)
            yield from _operations(inner, {p: weights[a] for p, a in inputs if a in weights}, node in in_backward)
        elif node.op == "call_function":
            yield _Operation(node, [weights[n] for n in operands_of(node) if n in weights], node in in_backward)


def _nodes_in_backward(graph: fx.Graph) -> set[fx.Node]:
    """Return the nodes through which a gradient of the outputs passes."""
    reached = set(graph.find_nodes(op="output"))
    passed = set()
    for node in reversed(graph.nodes):
        is_no_grad = name_of(node) == "wrap_with_set_grad_enabled" and not node.args[0]
        value = node.meta.get("val")
        is_integer = isinstance(value, torch.Tensor) and not (value.is_floating_point() or value.is_complex())
        if node in reached and not (is_no_grad or name_of(node) == "detach" or is_integer):
            passed.add(node)
            reached.update(operands_of(node))
    return passed


def _seconds(node: fx.Node) -> float:
    """Estimate the time of an operation from its arithmetic or from its bytes, whichever takes longer."""
    inputs, outputs = (list(tensors_in([n.meta.get("val") for n in nodes])) for nodes in (operands_of(node), [node]))
    is_static = all(isinstance(tensor.numel(), int) for tensor in inputs + outputs)
    if getattr(node.target, "is_view", False) or name_of(node) == "getitem" or not (outputs and is_static):
        return CALL_SECONDS
    moved = sum(t.numel() * t.element_size() for t in outputs + (outputs if name_of(node) == "embedding" else inputs))
    operations = 2 * outputs[0].numel() * _products(name_of(node), inputs)
    return CALL_SECONDS + max(operations / OPERATIONS_PER_SECOND, moved / BYTES_PER_SECOND)


def _products(name: str, inputs: list[Any]) -> int:
    """Return the multiplications for one element of the result."""
    if name in ("linear", "matmul", "mm", "bmm", "addmm", "baddbmm"):
        return int(inputs[1 if "add" in name else 0].shape[-1])
    if name.startswith("conv"):
        return int(inputs[1].shape[1:].numel())
    if name == "scaled_dot_product_attention":
        keys = inputs[-1 if len(inputs) < 3 else 1]
        return 2 * int(keys.shape[-2])
    return 0
