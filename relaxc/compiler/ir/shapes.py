"""Infers for each value whether it is one number on the host, one number for each parameter, a tensor or a message."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace

from relaxc.compiler.ir.program import (
    Apply,
    Assign,
    Body,
    Decode,
    Encode,
    Exchange,
    Expression,
    Let,
    Optimizer,
    Read,
    Reduce,
    StochasticRound,
    flattened,
    subexpressions,
)
from relaxc.compiler.spec.builtins import READABLE
from relaxc.kinds import Shape, largest


@dataclass(frozen=True)
class ValueType:
    """`known_at_step` tells that the value is not known before optimizer.step(): it depends on the learning rate, or on
    a setting or state of the user's optimizer."""

    shape: Shape
    known_at_step: bool = False

    def join(self, other: ValueType) -> ValueType:
        return ValueType(largest(self.shape, other.shape), self.known_at_step or other.known_at_step)


HOST_SCALAR, PARAMETER_SCALAR, TENSOR, MESSAGE = (ValueType(shape) for shape in Shape)

BUILT_IN_TYPES = {
    name: {"weight": TENSOR, "grad": TENSOR, "lr": ValueType(Shape.HOST_SCALAR, known_at_step=True)}.get(
        name, HOST_SCALAR
    )
    for name in READABLE
}
"""The types of the names that any algorithm can read."""

Types = Mapping[str, ValueType]


def infer_types(body: Body) -> dict[str, ValueType]:
    """The type of each name of a body. A state has the largest type of all values that are assigned to it, also below
    the statement that reads it."""
    types = dict(BUILT_IN_TYPES)
    for state in body.states:
        types[state.name] = type_of(state.initial, types)
    definitions = [s for s in flattened(body.statements) if isinstance(s, Let | Assign)]
    readers: dict[str, list[Let | Assign]] = {}
    for statement in definitions:
        for part in subexpressions(statement.value):
            if isinstance(part, Read):
                readers.setdefault(part.name, []).append(statement)
    pending = definitions[::-1]
    while pending:
        statement = pending.pop()
        new = _type_after(statement, types)
        if new != types.get(statement.name):
            types[statement.name] = new
            pending += readers.get(statement.name, ())
    return types


def _type_after(statement: Let | Assign, types: Types) -> ValueType:
    new = type_of(statement.value, types)
    if isinstance(statement, Let) or statement.name not in types:
        return new
    return types[statement.name].join(_tensor_for_message(new))


def type_of(e: Expression, types: Types) -> ValueType:
    """The type of `e`. A name that has no type yet counts as a host scalar, the smallest type."""
    match e:
        case Read(name=name):
            return types.get(name, HOST_SCALAR)
        case Optimizer(tensor=tensor):
            return ValueType(Shape.TENSOR if tensor else Shape.HOST_SCALAR, known_at_step=True)
        case Apply(arguments=arguments):
            joined = HOST_SCALAR
            for argument in arguments:
                joined = joined.join(_tensor_for_message(type_of(argument, types)))
            return joined
        case Reduce(argument=argument):
            return ValueType(Shape.PARAMETER_SCALAR, type_of(argument, types).known_at_step)
        case StochasticRound(argument=argument):
            return type_of(argument, types)
        case Encode(value=value):
            return ValueType(Shape.MESSAGE, type_of(value, types).known_at_step)
        case Decode(message=message):
            return ValueType(Shape.TENSOR, type_of(message, types).known_at_step)
        case Exchange(value=value):
            return PARAMETER_SCALAR.join(_tensor_for_message(type_of(value, types)))
    return HOST_SCALAR


def _tensor_for_message(value: ValueType) -> ValueType:
    """A message in arithmetic counts as a tensor. It is an error that another check reports, and must not spread."""
    return replace(value, shape=Shape.TENSOR) if value.shape == Shape.MESSAGE else value
