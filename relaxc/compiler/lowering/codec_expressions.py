"""Lower the expressions of a codec: substitute arguments and fold constants."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field

from relaxc.compiler.ir.program import (
    Apply,
    Constant,
    Expression,
    Read,
    Reduce,
    SharedRandomMask,
    StochasticRound,
    Transform,
)
from relaxc.compiler.spec.builtins import AUTO, CHOSEN, REDUCTIONS, TRANSFORMS
from relaxc.compiler.spec.spec import CodecUse
from relaxc.compiler.syntax import tree
from relaxc.compiler.syntax.diagnostics import Diagnostic, Label
from relaxc.compiler.syntax.source import Span
from relaxc.protocol import scalar_expressions
from relaxc.protocol.dct import LARGEST_SIDE

DEFAULT_BLOCK = 512
"""The block size of a codec without `per`. It decides how the work is divided, and doesn't change the message."""


class Mistake(Exception):
    """An error that ends the reading of one statement of a codec."""

    def __init__(self, code: str, span: Span, message: str, help: str | None = None) -> None:
        self.diagnostic = Diagnostic(code, message, (Label(span),), help=help)


@dataclass
class CodecExpressions:
    """Lowers the expressions of one codec. The subclass in codecs.py lowers statements and binds names."""

    use: CodecUse
    block: int = DEFAULT_BLOCK
    unit: str = "block"
    per_element_names: dict[str, bool] = field(default_factory=lambda: {"x": True, "index": True})
    """The names in scope, and whether each has a value per element (True) or per block."""
    constants: dict[str, Constant] = field(default_factory=dict)
    """Lets that are constants."""
    dithers: bool = False

    def __post_init__(self) -> None:
        self.arguments = dict(self.use.arguments)

    def constant(self, expression: tree.Expression) -> float:
        lowered = self.expression(expression)
        if not isinstance(lowered, Constant):
            raise Mistake("RX0232", expression.span, "not a constant", "use numbers and parameters of the codec")
        return lowered.value

    def is_per_element(self, e: Expression) -> bool:
        match e:
            case Read(name=name):
                return self.per_element_names[name]
            case Apply(arguments=arguments):
                return any(self.is_per_element(a) for a in arguments)
            case StochasticRound() | SharedRandomMask() | Transform():
                return True
        return False

    def expression(self, e: tree.Expression) -> Expression:
        match e:
            case tree.Number(value=value):
                return Constant(float(value))
            case tree.Quantity(value=value, unit="%"):
                return Constant(value / 100)
            case tree.Quantity(value=value, unit="bit"):
                return Constant(float(value))
            case tree.Name():
                return self.name(e)
            case tree.Unary(operator=operator, operand=operand):
                return self.apply("neg" if operator == "-" else operator, (operand,), e.span)
            case tree.Binary(operator=operator, left=left, right=right):
                return self.apply(operator, (left, right), e.span)
            case tree.Call():
                return self.call(e)
        raise Mistake("RX0231", e.span, "not allowed in a codec")

    def name(self, e: tree.Name) -> Expression:
        if e.name in self.constants:
            return self.constants[e.name]
        if e.name in self.per_element_names:
            return Read(e.name, e.span)
        if e.name == CHOSEN:
            if self.unit != "block":
                message = f"`chosen` selects one element of each block, and this codec is per {self.unit}"
                raise Mistake("RX0237", e.span, message, "begin with per block(100)")
            return SharedRandomMask()
        value = self.arguments[e.name]
        if value == AUTO:
            return Constant(0.0)
        if isinstance(value, str | CodecUse):
            kind = "word" if isinstance(value, str) else "codec"
            raise Mistake("RX0231", e.span, f"`{e.name}` is the {kind} {value}, not a number")
        return Constant(float(value))

    def apply(self, function: str, arguments: Iterable[tree.Expression], span: Span) -> Expression:
        lowered = tuple(self.expression(a) for a in arguments)
        if function in ("/", "mod", "wrap") and lowered[1] == Constant(0.0):
            raise Mistake("RX0232", span, "division by zero", self.note_of_arguments())
        return fold(function, lowered, span)

    def note_of_arguments(self) -> str | None:
        """The numbers from which the constants of the codec are computed."""
        numbers = ", ".join(f"{k} = {v}" for k, v in self.arguments.items() if isinstance(v, int | float))
        return f"this follows from {numbers}" if numbers else None

    def call(self, e: tree.Call) -> Expression:
        if e.function == "round" and len(e.arguments) == 2:
            return self.round(e.arguments[0], e.arguments[1])
        if e.function == "dither":
            return self.dither(self.expression(e.arguments[0]))
        if e.function in TRANSFORMS:
            return self.transform(e)
        if e.function in REDUCTIONS and len(e.arguments) == 1:
            return Reduce(e.function, self.expression(e.arguments[0]), e.span)
        return self.apply(e.function, e.arguments, e.span)

    def transform(self, e: tree.Call) -> Expression:
        """A transform of a block as a square matrix, row after row."""
        value, side = self.expression(e.arguments[0]), self.constant(e.arguments[1])
        if not side.is_integer() or not 1 <= side <= LARGEST_SIDE:
            help = f"use a whole number from 1 to {LARGEST_SIDE}"
            raise Mistake("RX0238", e.arguments[1].span, f"a matrix with a side of {side:g}", help)
        if self.unit != "block" or self.block != side**2:
            message = f"{e.function} needs blocks of {side:g} x {side:g} elements"
            raise Mistake("RX0238", e.span, message, f"begin with per block({int(side) ** 2})")
        if not self.is_per_element(value):
            raise Mistake("RX0238", e.span, f"{e.function} of one number", "it takes a value of each element")
        return Transform(e.function, value, int(side))

    def round(self, value: tree.Expression, mode: tree.Expression) -> Expression:
        rounding = self.arguments.get(mode.name, mode.name) if isinstance(mode, tree.Name) else None
        if rounding not in ("nearest", "stochastic"):
            raise Mistake("RX0232", mode.span, "not a rounding", "use nearest or stochastic")
        lowered = self.expression(value)
        return self.dither(lowered) if rounding == "stochastic" else fold("round", (lowered,))

    def dither(self, argument: Expression) -> Expression:
        self.dithers = True
        return StochasticRound(argument)


def fold(function: str, arguments: tuple[Expression, ...], span: Span | None = None) -> Expression:
    """An Apply; or its value, computed in f64, if all arguments are constants. A `where` with a constant condition is
    replaced by one of its branches."""
    values = [a.value for a in arguments if isinstance(a, Constant)]
    if len(values) == len(arguments):
        return Constant(scalar_expressions.evaluate((function, *values), {}))
    if function == "where" and isinstance(arguments[0], Constant):
        return arguments[1] if arguments[0].value else arguments[2]
    return Apply(function, arguments, span)
