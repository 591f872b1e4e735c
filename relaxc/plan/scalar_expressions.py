"""Evaluates expressions over CPU scalars in f64. The interpreter and the runtime both use this module.

An expression is a float, a name, or a nested tuple or list [function, argument, ...]. Comparisons and logical functions
return 1.0 or 0.0, and every value except 0 counts as true. No value raises an exception, as in IEEE 754:

- x / 0 is inf or nan, an overflow is inf, log(0) is -inf, and logs, roots and fractional powers of negatives are nan.
- round returns the nearest integer, and the even one for a half.
- min and max are nan if one argument is. clamp(x, low, high) is min(max(x, low), high). sign(0) is 0.
- logb(x) is the exponent of x: floor(log2(abs(x))) without rounding errors, -inf for 0 and inf for inf.
- round8(x) has 3 significant bits and is a multiple of 2^-24. Its size is at most 224, and it is nan for inf.
- mod(x, m) has the sign of m and is nan for m = 0.
- wrap(x, m) is x - m * round(x / m), the number nearest to 0 that differs from x by a multiple of m.
"""

import math
import operator
from collections.abc import Callable, Mapping
from typing import Any

MAX_PRODUCT_EXPONENT = 64
"""On tensors, a power with a constant integer exponent up to this value is computed as a product. Other powers use pow,
as all powers of scalars do."""


def evaluate(expression: Any, names: Mapping[str, float]) -> float:
    """Evaluate an expression. Raises KeyError for an unknown name, ValueError for an invalid expression."""
    if isinstance(expression, str):
        return float(names[expression])
    if isinstance(expression, int | float):
        return float(expression)
    if not isinstance(expression, list | tuple) or not expression or expression[0] not in FUNCTIONS:
        raise ValueError(f"not a scalar expression: {expression!r}")
    function, *arguments = expression
    return FUNCTIONS[function](*[evaluate(argument, names) for argument in arguments])


def folded(expression: Any, known: Mapping[str, float]) -> Any:
    """Return an expression in which each part that reads only `known` names is replaced by its value."""
    if names(expression) <= known.keys():
        return evaluate(expression, known)
    return expression if isinstance(expression, str) else (expression[0], *(folded(e, known) for e in expression[1:]))


def names(expression: Any) -> set[str]:
    """The names in an expression."""
    if isinstance(expression, str):
        return {expression}
    if isinstance(expression, int | float):
        return set()
    return set().union(*map(names, expression[1:]))


def _quotient(x: float, y: float) -> float:
    if y != 0:
        return x / y
    return math.nan if x == 0 or math.isnan(x) else math.copysign(math.inf, x) * math.copysign(1.0, y)


def _power(x: float, y: float) -> float:
    try:
        return math.pow(x, y)
    except OverflowError:
        return -math.inf if x < 0 and y % 2 == 1 else math.inf
    except ValueError:  # a negative power of 0, or a fractional power of a negative number
        if x != 0:
            return math.nan
        return math.copysign(math.inf, x) if y % 2 == 1 else math.inf


def _exponential(x: float) -> float:
    try:
        return math.exp(x)
    except OverflowError:
        return math.inf


def _logarithm(log: Callable[[float], float]) -> Callable[[float], float]:
    def logarithm(x: float) -> float:
        if x > 0:
            return log(x)
        return -math.inf if x == 0 else math.nan

    return logarithm


def _exponent(x: float) -> float:
    if x == 0 or not math.isfinite(x):
        return -math.inf if x == 0 else abs(x)
    return float(math.frexp(x)[1] - 1)


def _rounding(round: Callable[[float], int]) -> Callable[[float], float]:
    """Extend a rounding function to inf and nan, and keep the sign of zero."""

    def rounded(x: float) -> float:
        if not math.isfinite(x):
            return x
        return float(round(x)) or math.copysign(0.0, x)

    return rounded


def _min(a: float, b: float) -> float:
    return a if math.isnan(a) or a < b else b


def _max(a: float, b: float) -> float:
    return a if math.isnan(a) or a > b else b


def _sign(x: float) -> float:
    return x if math.isnan(x) else float((x > 0) - (x < 0))


def _root(x: float) -> float:
    return math.nan if x < 0 else math.sqrt(x)


def _modulo(x: float, m: float) -> float:
    return x % m if m else math.nan


_round = _rounding(round)


def _round8(x: float) -> float:
    step = 2.0 ** max(math.frexp(x)[1] - 3, -24)
    return max(-224.0, min(_round(x / step) * step, 224.0)) if math.isfinite(x) else math.nan


FUNCTIONS: dict[str, Callable[..., float]] = {
    "+": operator.add,
    "-": operator.sub,
    "*": operator.mul,
    "/": _quotient,
    "^": _power,
    "neg": lambda x: -x,
    "<": lambda x, y: float(x < y),
    "<=": lambda x, y: float(x <= y),
    ">": lambda x, y: float(x > y),
    ">=": lambda x, y: float(x >= y),
    "==": lambda x, y: float(x == y),
    "!=": lambda x, y: float(x != y),
    "and": lambda x, y: float(bool(x) and bool(y)),
    "or": lambda x, y: float(bool(x) or bool(y)),
    "not": lambda x: float(not x),
    "where": lambda condition, x, y: x if condition else y,
    "sqrt": _root,
    "abs": abs,
    "sign": _sign,
    "min": _min,
    "max": _max,
    "clamp": lambda x, low, high: _min(_max(x, low), high),
    "round": _round,
    "round8": _round8,
    "floor": _rounding(math.floor),
    "exp": _exponential,
    "log": _logarithm(math.log),
    "log2": _logarithm(math.log2),
    "logb": _exponent,
    "mod": _modulo,
    "wrap": lambda x, m: x - m * _round(_quotient(x, m)),
}
