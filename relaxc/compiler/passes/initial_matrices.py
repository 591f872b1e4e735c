"""Splits the initial value of each state so that each function of matrices is a step of its own.

torch computes each function from values in memory. So each intermediate value becomes a saved value, which the kernels
of the initial values then treat like a state. `state q = 2 * orthonormal(random(columns, 4))` becomes

    saved.0 = random(columns, 4)
    saved.1 = orthonormal(saved.0)
    q = 2 * saved.1
"""

from dataclasses import dataclass, field, replace

from relaxc.compiler.ir.inference import Types, type_of
from relaxc.compiler.ir.program import Expression, Matrix, Read, State, map_children, untransposed
from relaxc.plan.enums import WHOLE
from relaxc.plan.manifest import Operand, SavedValuePlan


def with_intermediate_values(
    states: tuple[State, ...], types: Types, saved: list[SavedValuePlan]
) -> dict[Operand, State]:
    """Return the states and the values that they are computed from, in order. Append these values to `saved`."""
    splitter = _Splitter(types, saved)
    for state in states:
        splitter.define(Operand.state(state.name), state)
    return splitter.targets


@dataclass
class _Splitter:
    types: Types
    saved: list[SavedValuePlan]
    targets: dict[Operand, State] = field(default_factory=dict)

    def define(self, target: Operand, state: State) -> None:
        e = state.initial
        is_one_call = isinstance(e, Matrix) and type_of(e, self.types).shape == state.shape
        initial = map_children(e, self.argument) if is_one_call else self.without_calls(e)
        self.targets[target] = replace(state, initial=initial)

    def without_calls(self, e: Expression) -> Expression:
        return self.in_memory(e) if isinstance(e, Matrix) else map_children(e, self.without_calls)

    def argument(self, e: Expression) -> Expression:
        matrix, is_transposed = untransposed(e)
        return Matrix("T", (self.in_memory(matrix),)) if is_transposed else self.in_memory(matrix)

    def in_memory(self, e: Expression) -> Read:
        if isinstance(e, Read):
            return e
        type_, target = type_of(e, self.types), Operand.saved(len(self.saved))
        extent = type_.extent or WHOLE
        self.saved.append(SavedValuePlan(type_.shape, 1, extent=extent))
        self.define(target, State(str(target), e, type_.shape, extent=extent))
        return Read(str(target))
