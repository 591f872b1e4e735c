"""Operands by their printed names, for kernels and plans that tests write by hand."""

from relaxc.compiler.ir.paths import FusedStore
from relaxc.compiler.ir.program import Expression
from relaxc.plan.enums import OperandKind
from relaxc.plan.manifest import Operand


def operand(text: str) -> Operand:
    """The operand that is printed as `text`, such as `weight`, `saved.0` or the name of a state."""
    kind, _, rest = text.partition(".")
    if kind not in tuple(OperandKind):
        return Operand.state(text)
    return Operand(OperandKind(kind), int(rest)) if rest.isdigit() else Operand(OperandKind(kind), name=rest)


def operands(*texts: str) -> tuple[Operand, ...]:
    return tuple(map(operand, texts))


def store_to(target: str, value: Expression) -> FusedStore:
    return FusedStore(operand(target), value)
