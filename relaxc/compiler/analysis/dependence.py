"""Finds the variables (weight and the states, as they are at the start of an iteration) that a value depends on.

Reading a variable is not the same as depending on it. In `let before = weight  step  let moved = weight - before`, the
weights at the start cancel, and `moved` is only the optimizer's update. Values are therefore tracked as linear
combinations. The result of any other operation is a new term, which depends on everything that its operands depend on.
"""

from __future__ import annotations

from relaxc.compiler.analysis.shares import Shares, added, linear_result, subtracted
from relaxc.compiler.ir.program import (
    After,
    Apply,
    Assign,
    Body,
    Constant,
    Expression,
    Let,
    Read,
    Statement,
    Step,
    children,
    nested,
)

CANCELLED = 1e-12
"""A coefficient below this size is the rounding error of terms that cancel."""


class Dependence:
    """The variables that the lets and the `after` blocks of a body depend on."""

    def __init__(self, body: Body) -> None:
        self._variables = ("weight", *(state.name for state in body.states))
        self._variables_of_term = {name: frozenset({name}) for name in self._variables}
        self._lets: dict[str, Shares] = {}
        self._run(body.statements, {name: {name: 1.0} for name in self._variables})

    def of_let(self, name: str) -> frozenset[str]:
        """Return the variables that the let `name` depends on."""
        return self._variables_of(self._lets[name])

    def of_after(self, after: After) -> frozenset[str]:
        """Return the variables whose old values, from the iteration that started `after`, affect its assignments."""
        lets = dict(self._lets)
        current = {name: self._new_term() for name in self._variables}
        self._run(after.body, current)
        self._lets = lets
        return self._variables_of(*current.values())

    def _run(self, statements: tuple[Statement, ...], current: dict[str, Shares]) -> None:
        """Evaluate `statements`, and update the `current` values of the variables and of grad."""
        for statement in statements:
            match statement:
                case Let(name=name, value=value):
                    self._lets[name] = self._value(value, current)
                case Assign(name=name, value=value):
                    current[name] = self._value(value, current)
                case Step():
                    current["weight"] = added(current["weight"], self._new_term(current.get("grad", {})))
                case _:
                    self._run_block(nested(statement), current)

    def _run_block(self, statements: tuple[Statement, ...], current: dict[str, Shares]) -> None:
        """A block doesn't run in every iteration, so its changes can't cancel with anything outside of it."""
        inside = dict(current)
        self._run(statements, inside)
        for name, value in inside.items():
            before = current.get(name, {})
            current[name] = added(before, self._new_term(subtracted(value, before)))

    def _value(self, e: Expression, current: dict[str, Shares]) -> Shares:
        if isinstance(e, Constant):
            return {"one": e.value}
        if isinstance(e, Read):
            return current.get(e.name) or self._lets.get(e.name) or self._new_term()
        operands = [self._value(operand, current) for operand in children(e)]
        linear = linear_result(e.function, operands) if isinstance(e, Apply) else None
        return self._new_term(*operands) if linear is None else linear

    def _new_term(self, *operands: Shares) -> Shares:
        term = str(len(self._variables_of_term))
        self._variables_of_term[term] = self._variables_of(*operands)
        return {term: 1.0}

    def _variables_of(self, *values: Shares) -> frozenset[str]:
        terms = (term for value in values for term, share in value.items() if abs(share) > CANCELLED)
        return frozenset(name for term in terms for name in self._variables_of_term.get(term, ()))
