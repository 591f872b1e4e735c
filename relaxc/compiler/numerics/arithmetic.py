"""Evaluate the expressions of an algorithm in numpy, on one worker's tensor of one parameter.

Host scalars are computed in f64 (protocol/scalar_expressions.py). If a tensor is combined with host scalars, the
largest subexpression that is a host scalar is computed first and rounded once to the arithmetic type. From there on
each operation rounds to that type. Parameter scalars are arrays of shape ().
"""

from __future__ import annotations

from collections.abc import Callable, Container, Mapping
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from relaxc.compiler.ir.program import Apply, Constant, Expression, Optimizer, Read, Reduce, SelfWeight, name_of
from relaxc.compiler.numerics.functions import ALGORITHM, Array, Function, norm, power
from relaxc.protocol import scalar_expressions
from relaxc.protocol.topology.topology import Topology

SelfWeights = Callable[[Topology], float]
"""Gives this worker's self weight in the current round of a topology."""


def no_round(topology: Topology) -> float:
    raise ValueError(f"own({topology}) is only known in a round of the topology")


def is_number(e: Expression, numbers: Container[str]) -> bool:
    """Whether `e` is a host scalar, given the names of host scalars."""
    match e:
        case Constant() | SelfWeight():
            return True
        case Read() | Optimizer():
            return name_of(e) in numbers
        case Apply(arguments=arguments):
            return all(is_number(a, numbers) for a in arguments)
    return False


def host_number(e: Expression, numbers: Mapping[str, float], self_weights: SelfWeights = no_round) -> float:
    """The value of a host scalar."""
    return scalar_expressions.evaluate(_plain(e, self_weights), numbers)


def _plain(e: Expression, self_weights: SelfWeights) -> Any:
    """A host scalar in the form of protocol/scalar_expressions.py."""
    match e:
        case Constant(value=value):
            return value
        case SelfWeight(topology=topology):
            return self_weights(topology)
        case Read() | Optimizer():
            return name_of(e)
        case Apply(function=function, arguments=arguments):
            return (function, *(_plain(a, self_weights) for a in arguments))
    raise TypeError(f"not a host scalar: {e}")


@dataclass
class Evaluator:
    real: Any
    """The arithmetic type: numpy's float32 or float64."""
    numbers: Mapping[str, float]
    """Host scalars by name."""
    tensors: Mapping[str, Array]
    """Tensors of shape (elements,) and parameter scalars of shape (), in the arithmetic type."""
    own: SelfWeights = no_round
    functions: Mapping[str, Function] = field(default_factory=lambda: ALGORITHM)

    def value(self, e: Expression) -> float | Array:
        """A float if `e` is a host scalar, else an array."""
        if is_number(e, self.numbers):
            return host_number(e, self.numbers, self.own)
        with np.errstate(all="ignore"):
            return self.array(e)

    def array(self, e: Expression) -> Array:
        if is_number(e, self.numbers):
            return np.asarray(host_number(e, self.numbers, self.own), self.real)
        match e:
            case Read() | Optimizer():
                return self.tensors[name_of(e)]
            case Apply(function="^", arguments=(base, exponent)):
                # A constant exponent stays a float, because kernels are compiled for it.
                by = exponent.value if isinstance(exponent, Constant) else self.array(exponent)
                return self.typed(power(self.array(base), by, self.functions["/"]))
            case Apply(function=function, arguments=arguments):
                return self.typed(self.functions[function](*map(self.array, arguments)))
            case Reduce(function="norm", argument=argument):
                return self.typed(norm(np.atleast_2d(self.array(argument)))[0, 0])
        raise TypeError(f"no arithmetic: {e}")

    def typed(self, value: Any) -> Array:
        return np.asarray(value, self.real)


def keep_where_nonfinite(old: Array, new: float | Array) -> Array:
    """`new`, but `old` for each element of `new` that is NaN or infinite. All states and residuals are assigned in this
    way, so that they are always finite."""
    with np.errstate(all="ignore"):
        values = np.broadcast_to(np.asarray(new, old.dtype), old.shape)
    return np.where(np.isfinite(values), values, old)
