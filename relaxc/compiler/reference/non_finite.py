"""Finds the statement of a spec that first makes NaN or Inf from finite gradients."""

from collections.abc import Iterable
from dataclasses import dataclass

import numpy as np

from relaxc.compiler.ir.printer import print_statement
from relaxc.compiler.ir.program import Assign, Let, Read, flattened, subexpressions
from relaxc.compiler.reference.environment import Scope, Values


@dataclass
class NonFiniteWatch:
    """Watches the assignments of an interpreter. A `let` may be NaN, as long as no assignment takes its value."""

    finding: str = ""
    """A sentence about the first assignment that wasn't finite."""
    _has_ended: bool = False

    def check_gradients(self, gradients: Iterable[object]) -> None:
        """End the watch if the model has made a bad gradient. The spec then only passes it on."""
        self._has_ended = self._has_ended or not _are_finite(gradients)

    def check(self, assignment: Assign, values: Values, scope: Scope, iteration: int) -> None:
        if self._has_ended or _are_finite(values[worker] for worker in scope.members):
            return
        self._has_ended, origin = True, _origin(assignment, scope)
        target = f"state `{assignment.name}`" if assignment.name in scope.store.states else f"`{assignment.name}`"
        states = [f"`{name}`" for name in _reads(origin) if name in scope.store.states]
        self.finding = (
            f"in iteration {iteration + 1}, {target} first gets NaN or Inf, for the parameter {scope.parameter.name}. "
            f"It comes from {_describe(origin)}" + (f", which reads {', '.join(states)}" if states else "")
        )


def _are_finite(values: Iterable[object]) -> bool:
    return all(np.isfinite(value).all() for value in values if isinstance(value, np.ndarray | float))


def _reads(statement: Let | Assign) -> list[str]:
    return list(dict.fromkeys(each.name for each in subexpressions(statement.value) if isinstance(each, Read)))


def _origin(statement: Let | Assign, scope: Scope) -> Let | Assign:
    """Follow the lets that aren't finite back to the statement that has only read finite values."""
    lets = {each.name: each for each in flattened(scope.body.statements) if isinstance(each, Let)}
    while bad := [name for name in _reads(statement) if name in lets and not _are_finite(scope.lets.get(name, ()))]:
        statement = lets[bad[0]]
    return statement


def _describe(statement: Let | Assign) -> str:
    if (span := statement.span) is None:
        return f"`{print_statement(statement)}`"
    line, _ = span.source.position(span.start)
    return f"`{span.source.line(line).strip()}` in line {line} of {span.source.name}"
