"""Write the expressions of fused kernels.

`fused_kernel` turns a FusionGroup, whose outputs are names of values, into a FusedKernel, whose expressions read
memory. A value that is read several times becomes a let; any other definition is put in place of its name:

    stores {weight: weight@1}, weight@1 = stored(weight - lr * m@1), m@1 = finite(m + grad, m)

becomes

    weight = weight - lr * (finite(m + grad, m))

`initial_state_kernels` gives the kernels that compute the initial values of states when a plan is attached.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field

from relaxc.compiler.ir.paths import FINITE, MESSAGE_VALUES, STORED, FusedKernel, FusedStore
from relaxc.compiler.ir.program import (
    Apply,
    Expression,
    Let,
    Optimizer,
    Read,
    State,
    map_children,
    reads,
    subexpressions,
)
from relaxc.compiler.passes.fusion import FusionGroup
from relaxc.compiler.passes.rematerialize import UNNUMBERED, Locations
from relaxc.compiler.passes.specialize import Origin, StraightLine
from relaxc.kinds import OperandKind, Shape
from relaxc.manifest import GRAD, WEIGHT, Operand

MAX_INLINED = 12
"""The most definitions that are put into one another before one of them becomes a let."""


def fused_kernel(
    line: StraightLine, group: FusionGroup, operands: Locations, saved: Mapping[str, Operand]
) -> FusedKernel:
    """Return the kernel of `group`, which reads values from `operands`. `saved` has the operand of each value
    that is saved within the path."""
    return _KernelWriter(line, group, operands, saved).run()


@dataclass
class _KernelWriter:
    line: StraightLine
    group: FusionGroup
    operands: Locations
    saved: Mapping[str, Operand]
    lets: list[Let] = field(default_factory=list)
    written: dict[str, Expression] = field(default_factory=dict)
    """For each computed value, the expression that stands where the value is read."""
    depths: dict[str, int] = field(default_factory=dict)
    """For each value that is not a let, how many definitions its expression contains."""
    delayed: set[Operand] = field(default_factory=set)
    versions: Counter[str] = field(default_factory=Counter)

    def run(self) -> FusedKernel:
        group = self.group
        self.uses = self.count_uses()
        for value in (v for v in self.line.order if v in self.uses):
            self.write(value)
        encoded = None if group.value is None else self.value(group.value)
        near = None if group.near is None else self.value(group.near)
        stores = [FusedStore(target, self.stored_value(v)) for target, v in group.stores]
        stores += [FusedStore(self.saved[v], self.value(v)) for v in group.saves]
        return FusedKernel(
            tuple(self.lets), tuple(stores), group.encodes, encoded, group.decodes, tuple(sorted(self.delayed)),
            group.writes_scalars, near,
        )  # fmt: skip

    def definition(self, value: str) -> Expression | None:
        return None if value in self.operands else self.line.definition(value)

    def count_uses(self) -> Counter[str]:
        """How often the kernel reads each value."""
        uses: Counter[str] = Counter()
        pending = self.group.outputs()
        while pending:
            value = pending.pop()
            uses[value] += 1
            if uses[value] == 1 and (e := self.definition(value)) is not None:
                pending += [name for name in _all_reads(e) if name in self.line.shapes]
        return uses

    def write(self, value: str) -> None:
        """Make `value` a let if it is read more than once, is a norm or has too deep an expression."""
        e = self.definition(value)
        if e is None or (self.uses[value] == 1 and self.store_converts(value, e)):
            return
        depth = 1 + max((self.depths.get(name, 0) for name in _all_reads(e)), default=0)
        expression = self.over_operands(e)
        if self.uses[value] > 1 or value in self.line.norms or depth > MAX_INLINED:
            let = Let(self.let_name(value), expression)
            self.lets.append(let)
            self.written[value] = Read(let.name)
        else:
            self.written[value], self.depths[value] = expression, depth

    def store_converts(self, value: str, e: Expression) -> bool:
        """Whether `e` is a conversion that the store of `value` does by itself: each store rounds to the dtype of its
        target, and a state keeps its old value where the new one is not finite."""
        target = next((t for t, v in self.group.stores if v == value), None)
        if target is None or not isinstance(e, Apply):
            return False
        if e.function == STORED:
            return target in (WEIGHT, GRAD)
        if e.function != FINITE:
            return False
        _, old = e.arguments
        return isinstance(old, Read) and self.operands.get(old.name) == target

    def stored_value(self, value: str) -> Expression:
        if value in self.operands or value in self.written:
            return self.value(value)
        e = self.definition(value)
        assert isinstance(e, Apply), f"{value} is unknown in the kernel that stores it"
        return self.over_operands(e.arguments[0])

    def value(self, value: str) -> Expression:
        return self.operand(value) if value in self.operands else self.written[value]

    def operand(self, value: str) -> Expression:
        operand = self.operands[value]
        if operand == UNNUMBERED:
            operand = self.saved[value]
        elif operand.kind == OperandKind.OPTIMIZER:
            return Optimizer(operand.name, tensor=True)
        elif value in self.line.inputs[Origin.DELAYED]:
            self.delayed.add(operand)
        return Read(str(operand))

    def let_name(self, value: str) -> str:
        """A name with a version that counts from 1 in each kernel, so that equal kernels of different paths are
        equal."""
        base = self.line.variables.get(value)
        if base is None:
            return f"{value}@0" if value in map(str, MESSAGE_VALUES) else value
        self.versions[base] += 1
        return f"{base}@{self.versions[base]}"

    def over_operands(self, e: Expression) -> Expression:
        if isinstance(e, Read) and e.name in self.line.shapes:
            return self.value(e.name)
        return map_children(e, self.over_operands)


def _all_reads(e: Expression) -> list[str]:
    """The names that `e` reads, each as often as it occurs."""
    return [part.name for part in subexpressions(e) if isinstance(part, Read)]


def initial_state_kernels(states: tuple[State, ...]) -> list[FusedKernel]:
    """Return the kernels that compute the initial values of all tensors and parameter scalars among `states`, in order.

    Neighbouring states of one shape share a kernel. A norm of a state needs the whole state, so it begins a new one.
    """
    groups: list[list[State]] = []
    for state in (s for s in states if s.shape != Shape.HOST_SCALAR):
        previous = groups[-1] if groups else []
        fits = bool(previous) and previous[-1].shape == state.shape
        if fits and not (state.shape == Shape.PARAMETER_SCALAR and reads(state.initial) & {s.name for s in previous}):
            previous.append(state)
        else:
            groups.append([state])
    return [_initial_state_kernel(group) for group in groups]


def _initial_state_kernel(states: list[State]) -> FusedKernel:
    read = {name for state in states for name in reads(state.initial)}
    lets: list[Let] = []
    stores: list[FusedStore] = []
    for state in states:
        value = _with_versions(state.initial, frozenset(let.name for let in lets))
        if state.name in read:
            lets.append(Let(f"{state.name}@1", value))
            value = Read(f"{state.name}@1")
        stores.append(FusedStore(Operand.state(state.name), value))
    return FusedKernel(tuple(lets), tuple(stores), writes_scalars=states[0].shape == Shape.PARAMETER_SCALAR)


def _with_versions(e: Expression, lets: frozenset[str]) -> Expression:
    """`e` with lets in place of the states that the same kernel has computed."""
    if isinstance(e, Read) and f"{e.name}@1" in lets:
        return Read(f"{e.name}@1")
    return map_children(e, lambda child: _with_versions(child, lets))
