"""Evaluate the functions and expressions of the language on numpy arrays of f32 or f64.

Where IEEE 754 and numpy leave a choice, these rules decide:

- x / 0 is 0 in a codec, and infinite or NaN in an algorithm;
- min(a, b) and max(a, b) are NaN if one argument is, and b if both are equal; clamp(x, a, b) is min(max(x, a), b);
- round gives the nearest integer, with ties to even;
- round8(x) is the float8 (E5M2) nearest to 256 x, divided by 256; its size is at most 224, and it is NaN for inf;
- mod(x, m) is x - m * floor(x / m), which has the sign of m; wrap(x, m) is x - m * round(x / m), the number next to 0
  that differs from x by a multiple of m; both are exact if m is a power of two;
- a power with a constant integer exponent, up to 64 in size, is repeated multiplication from the left, or its
  reciprocal if the exponent is negative; other powers, exp, log and log2 are computed in f64 and rounded once;
- logb(x) is the exponent of x as in IEEE 754, which is floor(log2(abs(x))) without rounding: -inf for 0, inf for inf;
- a comparison gives 1 or 0, and a condition is true if it is not 0;
- sums are in the order that plan/message_layout.py defines; min and max of a block are NaN if an element is NaN,
  and +0 rather than -0.
"""

from collections.abc import Callable, Container, Mapping
from dataclasses import dataclass, field
from typing import Any

import numpy as np
from numpy.typing import NDArray

from relaxc.compiler.ir.paths import STORED
from relaxc.compiler.ir.program import Apply, Constant, Expression, Optimizer, Read, Reduce, SelfWeight, name_of
from relaxc.plan import scalar_expressions
from relaxc.plan.message_layout import LANES
from relaxc.plan.scalar_expressions import MAX_PRODUCT_EXPONENT
from relaxc.plan.topology.topology import Topology

Array = NDArray[Any]
Function = Callable[..., Any]

SelfWeights = Callable[[Topology], float]
"""Gives this worker's self weight in the current round of a topology."""


def power(base: Array, exponent: float | Array, divide: Function) -> Array:
    """base ** exponent. The exponent is a float if it is a constant of the spec, else an array."""
    if isinstance(exponent, float | int):
        if float(exponent).is_integer() and abs(exponent) <= MAX_PRODUCT_EXPONENT:
            return _product(base, int(exponent), divide)
        exponent = np.asarray(exponent, base.dtype)
    return np.asarray(_precise(np.power)(base, exponent))


def _product(base: Array, times: int, divide: Function) -> Array:
    product = np.ones_like(base)
    for _ in range(abs(times)):
        product = product * base
    return product if times >= 0 else np.asarray(divide(np.ones_like(base), product))


def _precise(function: Function) -> Function:
    """`function` computed in f64, and rounded once to the type of its arguments."""

    def computed(*arguments: Array) -> Array:
        kind = np.result_type(*arguments)
        return np.asarray(function(*(np.asarray(a, np.float64) for a in arguments))).astype(kind)

    return computed


def _logb(x: Array) -> Array:
    size = np.abs(x)
    exponents = np.frexp(size)[1].astype(size.dtype) - 1
    return np.asarray(np.where(size == 0, -np.inf, np.where(np.isfinite(size), exponents, size)), size.dtype)


def _round8(x: Array) -> Array:
    limited = np.clip(x, -224, 224)
    exponent = np.maximum(np.frexp(limited)[1] - 3, -24)
    return np.asarray(np.where(np.isfinite(x), np.ldexp(np.rint(np.ldexp(limited, -exponent)), exponent), np.nan))


def _least(a: Array, b: Array) -> Array:
    return np.asarray(np.where((a < b) | np.isnan(a), a, b))


def _greatest(a: Array, b: Array) -> Array:
    return np.asarray(np.where((a > b) | np.isnan(a), a, b))


def _divide_or_zero(a: Array, b: Array) -> Array:
    return np.asarray(np.where(b == 0, 0, a / b))


def _functions(divide: Function) -> dict[str, Function]:
    return {
        "+": np.add,
        "-": np.subtract,
        "*": np.multiply,
        "/": divide,
        "neg": np.negative,
        "<": np.less,
        "<=": np.less_equal,
        ">": np.greater,
        ">=": np.greater_equal,
        "==": np.equal,
        "!=": np.not_equal,
        "and": np.logical_and,
        "or": np.logical_or,
        "not": np.logical_not,
        "where": lambda c, a, b: np.where(c != 0, a, b),
        "sqrt": np.sqrt,
        "abs": np.abs,
        "sign": np.sign,
        "min": _least,
        "max": _greatest,
        "clamp": lambda x, low, high: _least(_greatest(x, low), high),
        "round": np.rint,
        "round8": _round8,
        "floor": np.floor,
        "exp": _precise(np.exp),
        "log": _precise(np.log),
        "log2": _precise(np.log2),
        "logb": _logb,
        "mod": lambda x, m: x - m * np.floor(divide(x, m)),
        "wrap": lambda x, m: x - m * np.rint(divide(x, m)),
    }


ALGORITHM = _functions(np.divide)
"""The elementwise functions of algorithms."""
CODEC = _functions(_divide_or_zero)
"""The elementwise functions of codecs."""


def ordered_sum(rows: Array) -> Array:
    """The sum of each row, shape (rows, 1)."""
    lanes = np.zeros((rows.shape[0], LANES), rows.dtype)
    for start in range(0, rows.shape[1], LANES):
        part = rows[:, start : start + LANES]
        lanes[:, : part.shape[1]] += part
    while lanes.shape[1] > 1:
        half = lanes.shape[1] // 2
        lanes = lanes[:, :half] + lanes[:, half:]
    return lanes


def norm(rows: Array) -> Array:
    return np.asarray(np.sqrt(ordered_sum(rows * rows)))


REDUCE: dict[str, Callable[[Array], Array]] = {
    "min": lambda rows: rows.min(axis=1, keepdims=True, initial=np.inf) + rows.dtype.type(0),
    "max": lambda rows: rows.max(axis=1, keepdims=True, initial=-np.inf) + rows.dtype.type(0),
    "sum": ordered_sum,
    "dot": ordered_sum,
    "mean": lambda rows: ordered_sum(rows) / rows.dtype.type(rows.shape[1]),
    "norm": norm,
}


def no_round(topology: Topology) -> float:
    raise ValueError(f"self_weight({topology}) is only known in a round of the topology")


def is_number(e: Expression, numbers: Container[str]) -> bool:
    """Whether `e` is a CPU scalar, given the names of CPU scalars."""
    match e:
        case Constant() | SelfWeight():
            return True
        case Read() | Optimizer():
            return name_of(e) in numbers
        case Apply(function=function, arguments=arguments):
            return function != STORED and all(is_number(a, numbers) for a in arguments)
    return False


def cpu_scalar(e: Expression, numbers: Mapping[str, float], self_weights: SelfWeights = no_round) -> float:
    """The value of a CPU scalar."""
    return scalar_expressions.evaluate(_plain(e, self_weights), numbers)


def _plain(e: Expression, self_weights: SelfWeights) -> Any:
    """A CPU scalar in the form of plan/scalar_expressions.py."""
    match e:
        case Constant(value=value):
            return value
        case SelfWeight(topology=topology):
            return self_weights(topology)
        case Read() | Optimizer():
            return name_of(e)
        case Apply(function=function, arguments=arguments):
            return (function, *(_plain(a, self_weights) for a in arguments))
    raise TypeError(f"not a CPU scalar: {e}")


@dataclass
class Evaluator:
    """Evaluate the expressions of an algorithm in numpy, on one worker's tensor of one parameter.

    CPU scalars are computed in f64 (plan/scalar_expressions.py). If a tensor is combined with CPU scalars, the
    largest subexpression that is a CPU scalar is computed first and rounded once to the arithmetic type. From there on
    each operation rounds to that type. Parameter scalars are arrays of shape ().
    """

    real: Any
    """The arithmetic type: numpy's float32 or float64."""
    numbers: Mapping[str, float]
    """CPU scalars by name."""
    tensors: Mapping[str, Array]
    """Tensors of shape (elements,) and parameter scalars of shape (), in the arithmetic type."""
    self_weights: SelfWeights = no_round
    functions: Mapping[str, Function] = field(default_factory=lambda: ALGORITHM)

    def value(self, e: Expression) -> float | Array:
        """A float if `e` is a CPU scalar, else an array."""
        if is_number(e, self.numbers):
            return cpu_scalar(e, self.numbers, self.self_weights)
        with np.errstate(all="ignore"):
            return self.array(e)

    def array(self, e: Expression) -> Array:
        if is_number(e, self.numbers):
            return np.asarray(cpu_scalar(e, self.numbers, self.self_weights), self.real)
        match e:
            case Read() | Optimizer():
                return self.tensors[name_of(e)]
            case Apply(function="^", arguments=(base, exponent)):
                # A constant exponent stays a float, because kernels are compiled for it.
                by = exponent.value if isinstance(exponent, Constant) else self.array(exponent)
                return self.typed(power(self.array(base), by, self.functions["/"]))
            case Apply(function=function, arguments=arguments):
                return self.typed(self.functions[function](*map(self.array, arguments)))
            case Reduce(function=function, argument=argument):
                return self.typed(REDUCE[function](np.atleast_2d(self.array(argument)))[0, 0])
        raise TypeError(f"no arithmetic: {e}")

    def typed(self, value: Any) -> Array:
        return np.asarray(value, self.real)


def keep_where_nonfinite(old: Array, new: float | Array) -> Array:
    """`new`, but `old` for each element of `new` that is NaN or infinite. All states and residuals are assigned in this
    way, so that they are always finite."""
    with np.errstate(all="ignore"):
        values = np.broadcast_to(np.asarray(new, old.dtype), old.shape)
    return np.where(np.isfinite(values), values, old)
