"""TypedBody: a body with the shapes and the replication of its values. All checks work on it."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass

from relaxc.compiler.analysis.async_blocks import direct_operands
from relaxc.compiler.analysis.summary import lets_of_statements
from relaxc.compiler.ir.program import (
    Assign,
    Body,
    Encode,
    Every,
    Exchange,
    Expression,
    Let,
    PhaseBlock,
    Read,
    Statement,
    children,
    flattened,
    subexpressions,
)
from relaxc.compiler.ir.replication import ReplicationFacts, replication_facts
from relaxc.compiler.ir.shapes import ValueType, infer_types
from relaxc.compiler.syntax.source import Source, Span
from relaxc.kinds import Shape

NOWHERE = Span(Source("", ""), 0, 0)
"""The span of expressions that don't come from a text."""


@dataclass(frozen=True)
class TypedBody:
    body: Body
    types: dict[str, ValueType]
    replication: ReplicationFacts
    lets: dict[str, Let]

    @property
    def statements(self) -> list[Statement]:
        """All statements in text order, including the statements inside blocks."""
        return list(flattened(self.body.statements))

    def in_phase_block(self, phase_block: str) -> list[Statement]:
        """The statements that can run during one of the body's `phase` blocks."""
        return [
            inner
            for statement in self.body.statements
            if not isinstance(statement, PhaseBlock) or statement.name == phase_block
            for inner in flattened((statement,))
        ]

    def is_code(self, e: Expression) -> bool:
        """Whether `e` is an encoded message."""
        return isinstance(e, Encode) or (isinstance(e, Read) and self.types[e.name].shape is Shape.MESSAGE)

    def encode_of(self, e: Expression) -> Encode | None:
        """The `encode(...)` that an encoded message comes from; None if `e` is none."""
        if isinstance(e, Read) and e.name in self.lets:
            e = self.lets[e.name].value
        return e if isinstance(e, Encode) else None

    def exchanges(self) -> Iterator[Exchange]:
        return (e for e in self.expressions() if isinstance(e, Exchange))

    def expressions(self) -> Iterator[Expression]:
        """All expressions and subexpressions of the body, in text order."""
        return (part for statement in self.statements for value in values(statement) for part in subexpressions(value))

    def dependencies(self, e: Expression) -> Iterator[Expression]:
        """`e` and all expressions that it is computed from, through lets and exchanges."""
        return self._dependencies(e, children)

    def names_behind(self, e: Expression) -> set[str]:
        """The names that `e` is computed from, through lets and exchanges."""
        return _names(self.dependencies(e))

    def local_names_behind(self, e: Expression) -> set[str]:
        """The names that `e` is computed from on the same worker, through lets but not through exchanges."""
        return _names(self._dependencies(e, direct_operands))

    def _dependencies(
        self, e: Expression, operands: Callable[[Expression], Sequence[Expression]]
    ) -> Iterator[Expression]:
        seen: set[str] = set()
        pending = [e]
        while pending:
            part = pending.pop()
            yield part
            pending += operands(part)
            if isinstance(part, Read) and part.name in self.lets and part.name not in seen:
                seen.add(part.name)
                pending.append(self.lets[part.name].value)


def _names(parts: Iterable[Expression]) -> set[str]:
    return {part.name for part in parts if isinstance(part, Read)}


def type_body(body: Body) -> TypedBody:
    return TypedBody(body, infer_types(body), replication_facts(body), lets_of_statements(body.statements))


def values(statement: Statement) -> tuple[Expression, ...]:
    """The expressions of a statement, not including the statements in its block."""
    match statement:
        case Let(value=value) | Assign(value=value):
            return (value,)
        case Every(period=period):
            return (period,)
    return ()


def span_of(node: Statement | Expression) -> Span:
    return getattr(node, "span", None) or NOWHERE
