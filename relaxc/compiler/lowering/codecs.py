"""Lower a codec with its arguments to an ir.Codec: substitute arguments and fold constants.

check/codec_bodies.py has already checked the definition. This module reports the errors that depend on the arguments.
It also checks that the receiver reads only fields, constants, and lets that depend only on fields and constants.
"""

import math
from collections.abc import Iterable
from dataclasses import dataclass, field, replace

from relaxc.compiler.ir.program import (
    EXACT,
    Apply,
    Codec,
    CodecLet,
    Constant,
    DecodeCheck,
    Expression,
    Read,
    Reduce,
    SendField,
    SharedRandomMask,
    StochasticRound,
    Transform,
    reads,
)
from relaxc.compiler.lowering import tables
from relaxc.compiler.spec.builtins import AUTO, CHOSEN, REDUCTIONS, TABLE, TRANSFORMS
from relaxc.compiler.spec.spec import CodecUse
from relaxc.compiler.syntax import tree
from relaxc.compiler.syntax.diagnostics import Diagnostic, Label, Span, SpecError
from relaxc.plan import scalar_expressions
from relaxc.plan.dct import LARGEST_SIDE
from relaxc.plan.message_layout import LARGEST_BLOCK, LARGEST_FITTED_BLOCK, Field, Layout, WireType

DEFAULT_BLOCK = 512
"""The block size of a codec without `per`. It decides how the work is divided, and doesn't change the message."""


class Mistake(Exception):
    """An error that ends the reading of one statement of a codec."""

    def __init__(self, code: str, span: Span, message: str, help: str | None = None) -> None:
        self.diagnostic = Diagnostic(code, message, (Label(span),), help=help)


@dataclass
class CodecExpressions:
    """Lowers the expressions of one codec. The subclass `_CodecLowering` lowers statements and binds names."""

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
        is_stochastic = self.is_stochastic(mode)
        lowered = self.expression(value)
        return self.dither(lowered) if is_stochastic else fold("round", (lowered,))

    def is_stochastic(self, mode: tree.Expression) -> bool:
        rounding = self.arguments.get(mode.name, mode.name) if isinstance(mode, tree.Name) else None
        if rounding not in ("nearest", "stochastic"):
            raise Mistake("RX0232", mode.span, "not a rounding", "use nearest or stochastic")
        return rounding == "stochastic"

    def dither(self, argument: Expression) -> Expression:
        self.dithers = True
        return StochasticRound(argument)


def fold(function: str, arguments: tuple[Expression, ...], span: Span | None = None) -> Expression:
    """Apply a function. If all arguments are constants, return its value, computed in f64. A `where` with a constant
    condition is replaced by one of its branches."""
    values = [a.value for a in arguments if isinstance(a, Constant)]
    if len(values) == len(arguments):
        return Constant(scalar_expressions.evaluate((function, *values), {}))
    if function == "where" and isinstance(arguments[0], Constant):
        return arguments[1] if arguments[0].value else arguments[2]
    return Apply(function, arguments, span)


def lower_codec(use: CodecUse) -> Codec:
    """Return the codec. Raises SpecError with all of its errors (RX0231, RX0232, RX0234 to RX0238, RX0368)."""
    return _CodecLowering(use).codec()


@dataclass
class _CodecLowering(CodecExpressions):
    errors: list[Diagnostic] = field(default_factory=list)
    steps: list[CodecLet | SendField] = field(default_factory=list)
    fields: list[Field] = field(default_factory=list)
    receivable: set[str] = field(default_factory=lambda: {"index"})
    """The names that the receiver can compute."""
    receive: Expression | None = None
    near: str | None = None
    check_lets: list[CodecLet] = field(default_factory=list)
    """The lets below `receive`, which belong to the decode check."""
    check: Expression | None = None
    """The condition of the decode check."""
    states: dict[str, float] = field(default_factory=dict)
    updates: list[CodecLet] = field(default_factory=list)
    """Assignments to states."""

    def codec(self) -> Codec:
        for statement in self.use.definition.body:
            self.try_statement(statement)
        if self.errors:
            raise SpecError(self.errors)
        assert self.receive is not None
        layout = Layout(self.block, tuple(self.fields), self.unit)
        check, states = self.decode_check()
        return Codec(str(self.use), layout, tuple(self.steps), self.receive, self.dithers, self.near, check, states)

    def decode_check(self) -> tuple[DecodeCheck | None, tuple[tuple[str, float], ...]]:
        """The decode check and the states. If no message depends on a state, all states are removed, together with the
        lets that only they need."""
        if self.check is None:
            return None, ()
        lets = self.lets_for((self.check,))
        assert self.receive is not None
        names = set(reads(self.receive)).union(reads(self.check), *(reads(let.value) for let in lets))
        for step in reversed(self.steps):
            if isinstance(step, SendField) or step.name in names:
                names |= reads(step.value)
        if not names & set(self.states):
            self.steps = [s for s in self.steps if isinstance(s, SendField) or s.name in names]
            return DecodeCheck(lets, self.check), ()
        lets = self.lets_for((self.check, *(u.value for u in self.updates)))
        return DecodeCheck(lets, self.check, tuple(self.updates)), tuple(self.states.items())

    def lets_for(self, expressions: Iterable[Expression]) -> tuple[CodecLet, ...]:
        """The lets of the decode check that `expressions` depend on."""
        names = {name for e in expressions for name in reads(e)}
        needed: list[CodecLet] = []
        for let in reversed(self.check_lets):
            if let.name in names:
                names |= reads(let.value)
                needed.insert(0, let)
        return tuple(needed)

    def try_statement(self, statement: tree.CodecStatement) -> None:
        """Lower a statement, or report its error. The name of a wrong statement is defined all the same, so that later
        statements don't cause errors for it."""
        try:
            self.statement(statement)
        except Mistake as mistake:
            self.report(mistake)
            if isinstance(statement, tree.Let | tree.SendField | tree.State):
                self.per_element_names.setdefault(statement.name, True)
                self.receivable.add(statement.name)

    def report(self, mistake: Mistake) -> None:
        """Add an error. In a codec of another file the arguments cause it, so the use of the codec is shown first."""
        diagnostic = mistake.diagnostic
        use = self.use.span
        if use.source is not self.use.definition.span.source:
            diagnostic = replace(diagnostic, labels=(Label(use), *diagnostic.labels))
        self.errors.append(diagnostic)

    # --- statements

    def statement(self, statement: tree.CodecStatement) -> None:
        match statement:
            case tree.Per():
                self.lower_per(statement)
            case tree.Let():
                self.lower_let(statement)
            case tree.SendField() if statement.wire.name == TABLE:
                self.lower_table(statement)
            case tree.SendField():
                self.lower_send(statement)
            case tree.ReceiveValue():
                self.lower_receive(statement)
            case tree.Guard():
                self.lower_guard(statement)
            case tree.State():
                self.lower_state(statement)
            case tree.Assign():
                self.lower_assign(statement)

    def lower_per(self, per: tree.Per) -> None:
        self.unit = per.unit
        self.block = 0
        if per.size is not None:
            size = self.constant(per.size)
            if not size.is_integer() or not 1 <= size <= LARGEST_BLOCK:
                help = f"use a whole number from 1 to {LARGEST_BLOCK}"
                raise Mistake("RX0232", per.span, f"a block of {size:g} elements", help)
            self.block = int(size)

    def lower_let(self, let: tree.Let) -> None:
        value = self.expression(let.value)
        if isinstance(value, Constant):
            self.constants[let.name] = value
            return
        if self.receive is not None:
            self.require_receivable(value, let.span, blocks=True)
        is_receivable = self.receive is not None or self.unknown_to_receiver(value) is None
        self.bind(let.name, value, is_receivable)
        (self.steps if self.receive is None else self.check_lets).append(CodecLet(let.name, value))

    def lower_send(self, send: tree.SendField) -> None:
        value = self.expression(send.value)
        self.bind(send.name, value, is_receivable=True)
        self.constants.pop(send.name, None)
        self.steps.append(SendField(len(self.fields), send.name, value))
        wire = self.wire(send.name, send.wire)
        per_element = self.per_element_names[send.name]
        if wire.kind == "top" and not per_element:
            raise Mistake("RX0236", send.span, "the largest of one number", "top takes a value of each element")
        if wire.kind == "fitted" and not per_element:
            raise Mistake("RX0232", send.span, "`fitted` of one number", "it takes a value of each element")
        self.fields.append(Field(send.name, wire, per_element))

    def lower_table(self, send: tree.SendField) -> None:
        """Send the index of a level. The name of the field then means this level."""
        levels = self.levels(send.wire)
        value = self.add_let(f"{send.name}.value", self.expression(send.value))
        if any(self.is_stochastic(keyword.value) for keyword in send.wire.keywords):
            self.dithers = True
            lower = self.add_let(f"{send.name}.lower", tables.lower_index(value, levels))
            index = tables.drawn_index(value, lower, levels)
        else:
            index = tables.nearest_index(value, levels)
        self.bind(send.name, index, is_receivable=True)
        self.constants.pop(send.name, None)
        self.steps.append(SendField(len(self.fields), send.name, index))
        wire = WireType("uint", tables.index_bits(levels))
        self.fields.append(Field(send.name, wire, self.per_element_names[send.name]))
        self.steps.append(CodecLet(send.name, tables.entry(Read(send.name), levels)))

    def add_let(self, name: str, value: Expression) -> Read:
        self.bind(name, value, is_receivable=False)
        self.steps.append(CodecLet(name, value))
        return Read(name)

    def levels(self, wire: tree.Wire) -> list[float]:
        levels: list[float] = []
        for argument in wire.arguments:
            level = self.constant(argument)
            if not math.isfinite(level):
                raise Mistake("RX0232", argument.span, "a level that is not finite", self.note_of_arguments())
            if levels and level <= levels[-1]:
                help = "write each level once, from the lowest to the highest"
                raise Mistake("RX0232", argument.span, f"the level {level:g} follows {levels[-1]:g}", help)
            levels.append(level)
        return levels

    def lower_receive(self, statement: tree.ReceiveValue) -> None:
        if statement.near is not None:
            self.near = statement.near
            self.per_element_names[statement.near] = True
            self.receivable.add(statement.near)
        value = self.expression(statement.value)
        self.require_receivable(value, statement.span)
        self.receive = value
        self.receivable |= set(self.states)

    def lower_state(self, statement: tree.State) -> None:
        self.states[statement.name] = 0.0 if statement.value is None else self.constant(statement.value)
        self.per_element_names[statement.name] = False

    def lower_assign(self, statement: tree.Assign) -> None:
        value = self.expression(statement.value)
        self.require_receivable(value, statement.span, blocks=True)
        if self.is_per_element(value) and not self.errors:
            raise Mistake(
                "RX0232", statement.span, "a state has one value per block, not one per element", "use max or mean"
            )
        self.updates.append(CodecLet(statement.name, value))

    def lower_guard(self, statement: tree.Guard) -> None:
        value = self.expression(statement.value)
        self.require_receivable(value, statement.span, blocks=True)
        if self.is_per_element(value) and not self.errors:
            help = "write a condition for the whole block: max(abs(x)) < 1, or a sum"
            raise Mistake("RX0232", statement.span, "a guard has one value per block, not one per element", help)
        lets = self.lets_for((value,))
        if reads(value).union(*(reads(let.value) for let in lets)) & set(self.states):
            help = "compare the fields of the message with the receiver's value"
            raise Mistake("RX0368", statement.span, "a guard can't depend on a state", help)
        self.check = value

    # --- names

    def bind(self, name: str, value: Expression, is_receivable: bool) -> None:
        self.per_element_names[name] = self.is_per_element(value)
        if is_receivable:
            self.receivable.add(name)
        else:
            self.receivable.discard(name)

    def require_receivable(self, value: Expression, span: Span, blocks: bool = False) -> None:
        """Check that the receiver can compute `value`. `blocks` allows reductions: the decode check runs when the whole
        block has been received."""
        if unknown := self.unknown_to_receiver(value, blocks):
            help = "it knows the fields, parameters, and lets that depend only on these"
            raise Mistake("RX0234", span, f"the receiver has no {unknown}", help)

    def unknown_to_receiver(self, e: Expression, blocks: bool = False) -> str | None:
        """The first part of `e` that a receiver can't compute."""
        match e:
            case Read(name=name):
                return None if name in self.receivable else f"`{name}`"
            case Apply(arguments=arguments):
                return next(filter(None, (self.unknown_to_receiver(a, blocks) for a in arguments)), None)
            case Reduce(argument=argument) if blocks:
                return self.unknown_to_receiver(argument, blocks)
            case Reduce(function=function):
                return f"whole block for {function}"
            case StochasticRound():
                return "random bits"
            case Transform(argument=argument):
                return self.unknown_to_receiver(argument)
        return None

    # --- types of fields

    def wire(self, name: str, wire: tree.Wire) -> WireType:
        if wire.name == "top":
            return WireType(wire.name, part=self.part(wire), values=self.values(name, wire.values))
        if wire.name == "fitted":
            return WireType(wire.name, rate=self.rate(wire))
        return WireType(wire.name, 0 if wire.width is None else self.bits(wire, wire.width))

    def values(self, field: str, codec: tree.Expression | None) -> Codec | None:
        """The codec for the values of a `top` field: an argument, or one that the field names itself."""
        is_argument = isinstance(codec, tree.Name) and codec.name in {p.name for p in self.use.definition.parameters}
        use = self.arguments.get(codec.name if isinstance(codec, tree.Name) and is_argument else field)
        if codec is None or use is None:
            return None
        assert isinstance(use, CodecUse)
        values = lower_codec(use)
        self.dithers |= values.dithers
        return None if values == EXACT else values

    def part(self, wire: tree.Wire) -> float:
        """The argument of `top`: a fraction of the block below 1, a number of elements from 1 on."""
        assert wire.width is not None
        part = self.constant(wire.width)
        if not 0 < part < math.inf or (part >= 1 and not part.is_integer()):
            help = "use a fraction such as 1%, or a whole number of elements"
            raise Mistake("RX0236", wire.width.span, f"{part:g} of the elements of a block", help)
        if self.unit == "block" and part >= self.block:
            help = self.note_of_arguments() or "keep fewer elements than a block has"
            raise Mistake("RX0236", wire.width.span, f"{part:g} of the {self.block} elements of a block", help)
        return part

    def rate(self, wire: tree.Wire) -> float:
        """The argument of `fitted`: the bits for each element."""
        assert wire.width is not None
        rate = self.constant(wire.width)
        if not 1 <= rate <= 8:
            raise Mistake("RX0232", wire.span, f"fitted of {rate:g} bits", "a field has 1 to 8 bits")
        if self.unit != "block" or self.block > LARGEST_FITTED_BLOCK:
            message = f"`fitted` needs blocks of at most {LARGEST_FITTED_BLOCK} elements"
            raise Mistake("RX0232", wire.span, message, f"use blocks of {LARGEST_FITTED_BLOCK} elements")
        return rate

    def bits(self, wire: tree.Wire, width: tree.Expression) -> int:
        bits = self.constant(width)
        if not bits.is_integer() or not 1 <= bits <= 8:
            raise Mistake("RX0232", wire.span, f"{wire.name} of {bits:g} bits", "a field has 1 to 8 bits")
        return int(bits)
