"""Infers parameter roles, such as `embedding` or `norm`, from the FX graph's operations that use the parameters.

A value that is computed from parameters alone, such as `weight.T` or `1 + weight`, stands for these parameters. All
other values are activations. A parameter is used where it meets an activation.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace

from torch import fx

from relaxc.model.trace.module_roles import is_vector
from relaxc.model.trace.nodes import REGIONS, module_of, name_of, operands_of

LOOKUPS = ("embedding", "embedding_bag", "index", "index_select")
NORMS = ("layer_norm", "rms_norm", "group_norm", "batch_norm", "instance_norm")
"""The arguments of a norm are the input, then perhaps a shape or a number, then the scale and the shift."""
PRODUCTS = {
    **dict.fromkeys(("matmul", "mm", "bmm", "mv", "einsum", "tensordot")),
    **dict.fromkeys(("addmm", "addmv", "baddbmm"), 0),
    **dict.fromkeys(("linear", "convolution", *(f"conv{kind}{n}d" for kind in ("", "_transpose") for n in "123")), 2),
}
"""The operations that multiply by a matrix. Each has the position of its argument for a bias, or None."""
INPUTS_FIRST = {
    **{name: {0: False, 1: True} for name in ("matmul", "mm", "mv")},
    **{name: {1: False, 2: True} for name in ("addmm", "addmv")},
    "linear": {1: False},
}
"""By operation and argument position, whether a weight in this position has the layout (inputs, outputs)."""
STATISTICS = ("std", "sqrt", "rsqrt", "norm", "linalg_vector_norm")
"""The operations that give the divisor of a normalization which a model computes itself."""


@dataclass(frozen=True)
class _Value:
    """The facts about the result of a node that decide the roles."""

    parameters: frozenset[str] = frozenset()
    """The parameters from which the value is computed, if no activation takes part. An activation has none."""
    last_matrices: frozenset[str] = frozenset()
    """The matrices of the last layer that has computed this activation."""
    is_normalized: bool = False
    """Whether a norm or an operation of STATISTICS has taken part in this activation since the last layer."""
    scale: frozenset[str] = frozenset()
    """The parameter by which the last operation has multiplied the activation. It is the scale of a norm if the
    next operation divides by a statistic."""
    is_transposed: bool = False
    """Whether the value is the transpose of its parameter, as `weight.T` is."""


def read_roles(
    module: fx.GraphModule, weights: Mapping[fx.Node, str], shapes: Mapping[str, Sequence[int]]
) -> dict[str, tuple[str, ...]]:
    """Return the roles of each parameter that a known operation uses. `weights` names the nodes of the parameters."""
    reader = _RoleReader(shapes)
    outputs = reader.read(module, {node: _Value(frozenset([name])) for node, name in weights.items()})
    for name in _merged(outputs).last_matrices:
        reader.roles[name].add("output")
    for name, layers in reader.layers.items():
        if len(layers) > 1:
            reader.roles[name].add("tied")
    return {name: tuple(sorted(roles)) for name, roles in reader.roles.items()}


def _merged(values: Sequence[_Value]) -> _Value:
    """Return the result of an operation that only combines `values`, and gives no parameter a role."""
    if all(value.parameters for value in values):
        return _Value(frozenset().union(*(value.parameters for value in values)))
    last_matrices = frozenset().union(*(value.last_matrices for value in values))
    return _Value(last_matrices=last_matrices, is_normalized=any(value.is_normalized for value in values))


def _transposes(node: fx.Node) -> bool:
    """Return whether an operation swaps the two dimensions of a matrix."""
    match name_of(node), node.args[1:]:
        case "permute", [[int(first), int(second)]]:
            return (first % 2, second % 2) == (1, 0)
        case "transpose" | "swapaxes" | "swapdims", [int(first), int(second)]:
            return first % 2 != second % 2
    return name_of(node) in ("t", "numpy_T", "mT")


class _RoleReader:
    """Follows the values through a graph, and notes each use of a parameter."""

    def __init__(self, shapes: Mapping[str, Sequence[int]]) -> None:
        self.roles = defaultdict[str, set[str]](set)
        self.layers = defaultdict[str, set[tuple[str, str]]](set)
        """For each matrix, the layers that use it. A layer is a kind of operation, and the module around it."""
        self._shapes = shapes

    def read(self, module: fx.GraphModule, inputs: Mapping[fx.Node, _Value]) -> list[_Value]:
        """Return the outputs of the graph."""
        values = defaultdict(_Value, inputs)
        regions: dict[object, list[_Value]] = {}
        for node in module.graph.nodes:
            if (position := REGIONS.get(name_of(node))) is not None:
                inner = getattr(module, node.args[position].target)
                pairs = zip(inner.graph.find_nodes(op="placeholder"), node.args[position + 1 :], strict=True)
                regions[node] = self.read(inner, {placeholder: values[argument] for placeholder, argument in pairs})
            elif name_of(node) == "getitem" and node.args[0] in regions:
                values[node] = regions[node.args[0]][node.args[1]]
            elif node.op == "call_function":
                values[node] = self._result(node, {operand: values[operand] for operand in operands_of(node)})
        (output,) = module.graph.find_nodes(op="output")
        return [values[node] for node in output.args[0] or ()]

    def _result(self, node: fx.Node, operands: Mapping[fx.Node, _Value]) -> _Value:
        name, merged = name_of(node), _merged(list(operands.values()))
        by_position = [operands[a].parameters if isinstance(a, fx.Node) and a in operands else () for a in node.args]
        used = frozenset().union(*(value.parameters for value in operands.values()))
        if name in LOOKUPS and (tables := self._matrices(by_position[0])):
            self._note_layer(tables, "lookup", node, "embedding")
            return _Value()
        if name in NORMS:
            scale, shift = by_position[1:3] if name in ("batch_norm", "instance_norm") else [*by_position, (), ()][2:4]
            self._note(scale, "norm")
            self._note(shift, "norm", "bias")
            return _Value(is_normalized=not scale)
        if merged.parameters:
            is_transposed = any(value.is_transposed for value in operands.values() if self._matrices(value.parameters))
            return replace(merged, is_transposed=is_transposed != _transposes(node))
        if name in PRODUCTS:
            position = PRODUCTS[name]
            biases = by_position[position] if position is not None and position < len(by_position) else ()
            self._note(biases, "bias")
            factors = used.difference(biases)
            self._note_layer(factors, "product", node)
            self._note_orientation(node, operands)
            return _Value(last_matrices=factors or merged.last_matrices)
        if len(used) == 1 and name in ("add", "mul", "cat"):
            return self._elementwise(node, used, merged)
        if self._matrices(used):  # an unknown layer, such as an LSTM
            return _Value()
        if name in ("mul", "div") and merged.is_normalized:
            self._note((scale for value in operands.values() for scale in value.scale), "norm")
        is_root = name == "pow" and node.args[1] in (0.5, -0.5)
        is_residual = name == "add" and len(operands) > 1
        is_normalized = name in STATISTICS or is_root or (merged.is_normalized and not is_residual)
        return _Value(last_matrices=merged.last_matrices, is_normalized=is_normalized)

    def _elementwise(self, node: fx.Node, used: frozenset[str], activation: _Value) -> _Value:
        """Note a parameter that is added to an activation, multiplied by it, or joined with it."""
        name, shape = name_of(node), self._shapes[min(used)]
        if not shape:  # a scalar, such as a temperature
            return activation
        if name == "cat" or (name == "add" and not is_vector(shape)):  # a class token, or a table of positions
            self._note(self._matrices(used), "embedding")
        elif name == "add":
            self._note(used, "bias", *(["norm"] if activation.is_normalized else []))
        elif activation.is_normalized:
            self._note(used, "norm")
            return _Value(is_normalized=True)
        else:
            return _Value(last_matrices=activation.last_matrices, scale=used)
        return _Value(last_matrices=activation.last_matrices)

    def _note_orientation(self, node: fx.Node, operands: Mapping[fx.Node, _Value]) -> None:
        """Note a matrix whose first dimension counts the inputs of its layer, as `w` in `x @ w`."""
        for position, has_inputs_first in INPUTS_FIRST.get(name_of(node), {}).items():
            factor = node.args[position]
            if isinstance(factor, fx.Node) and operands[factor].is_transposed != has_inputs_first:
                self._note((w for w in operands[factor].parameters if len(self._shapes[w]) == 2), "transposed")

    def _matrices(self, names: Iterable[str]) -> list[str]:
        return [name for name in names if len(self._shapes[name]) > 1]

    def _note(self, names: Iterable[str], *roles: str) -> None:
        for name in names:
            self.roles[name].update(roles)

    def _note_layer(self, names: Collection[str], kind: str, node: fx.Node, *roles: str) -> None:
        self._note(names, *roles)
        for name in self._matrices(names):
            self.layers[name].add((kind, module_of(node)))
