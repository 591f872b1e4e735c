"""CPU scalars as plain data for the manifest.

`lr / (1 - 0.9)` becomes ("/", "lr", 0.09999999999999998). plan/scalar_expressions.py evaluates this form at run
time.
"""

import math
from collections.abc import Callable

from relaxc.compiler.ir.program import Apply, Constant, Expression, Optimizer, Read, name_of
from relaxc.plan.scalar_expressions import evaluate

Scalar = float | str | tuple[object, ...]
"""A number, a name, or a function with its arguments."""


def plain(e: Expression, definition: Callable[[str], Expression | None] = lambda name: None) -> Scalar:
    """Return `e` as plain data. `definition` gives the expression of a name, or None if the runtime gives its value.
    Settings of the optimizer are called "optimizer.NAME"."""
    match e:
        case Constant(value=value):
            return _float(value)
        case Read(name=name):
            defined = definition(name)
            return name if defined is None else plain(defined, definition)
        case Optimizer(tensor=False):
            return name_of(e)
        case Apply(function=function, arguments=arguments):
            return _folded((function, *(plain(a, definition) for a in arguments)))
    raise TypeError(f"{e} is not a CPU scalar")


def _folded(scalar: Scalar) -> Scalar:
    """The value of a function whose arguments are numbers."""
    if isinstance(scalar, tuple) and all(isinstance(a, float) for a in scalar[1:]):
        return _float(evaluate(scalar, {}))
    return scalar


def _float(value: float) -> Scalar:
    """JSON has neither infinity nor NaN, so these are written as 1 / 0, -1 / 0 and 0 / 0."""
    if math.isfinite(value):
        return float(value)
    return ("/", 0.0 if math.isnan(value) else math.copysign(1.0, value), 0.0)


def literal(scalar: Scalar) -> float | None:
    """The value of a scalar that is known at compile time, else None."""
    if isinstance(scalar, float):
        return scalar
    if isinstance(scalar, tuple) and scalar[0] == "/" and scalar[2] == 0.0 and isinstance(scalar[1], float):
        return evaluate(scalar, {})
    return None
