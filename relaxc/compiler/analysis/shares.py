"""Arithmetic on linear combinations of named terms."""

from __future__ import annotations

from collections.abc import Mapping

Shares = Mapping[str, float]
"""A linear combination: the coefficient of each term. The term `one` is the constant 1."""


def linear_result(function: str, arguments: list[Shares]) -> Shares | None:
    """Apply an elementwise function. Return None if the result is not a linear combination."""
    match function, arguments:
        case "neg", [a]:
            return _scaled(a, -1)
        case "+", [a, b]:
            return added(a, b)
        case "-", [a, b]:
            return subtracted(a, b)
        case "*", [a, b] if _is_constant(a):
            return _scaled(b, a.get("one", 0.0))
        case "*", [a, b] if _is_constant(b):
            return _scaled(a, b.get("one", 0.0))
        case "/", [a, b] if _is_constant(b) and b.get("one", 0.0):
            return _scaled(a, 1 / b["one"])
    return None


def added(a: Shares, b: Shares) -> Shares:
    return {name: a.get(name, 0.0) + b.get(name, 0.0) for name in {**a, **b}}


def subtracted(a: Shares, b: Shares) -> Shares:
    return added(a, _scaled(b, -1))


def _is_constant(shares: Shares) -> bool:
    return set(shares) <= {"one"}


def _scaled(shares: Shares, factor: float) -> Shares:
    return {name: factor * share for name, share in shares.items()}
