"""Checks the body of a codec without its arguments: its statements, names and functions.

relaxc/compiler/lowering/codecs.py has the checks that depend on the arguments.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

from relaxc.compiler.spec.builtins import (
    BLOCK_UNITS,
    BUILT_IN,
    CHOSEN,
    FITTED,
    FUNCTIONS,
    REDUCTIONS,
    ROUNDING,
    ROUNDINGS,
    TABLE,
    TOP,
    Where,
    arguments_text,
    arity,
)
from relaxc.compiler.spec.codecs import MAX_FIELD_BITS
from relaxc.compiler.spec.params import name_span, subexpressions
from relaxc.compiler.syntax import tree
from relaxc.compiler.syntax.diagnostics import Collector, Label, Span, did_you_mean, join_words, truncated

NUMBER_TYPES = ("f32", "f16", "bf16", "real")
INTEGER_TYPES = ("uint", "int")

NAMES_HELP = "a codec can read x, index and its parameters, and in `receive near y` the receiver's own value y"


@dataclass(slots=True)
class CodecVariable:
    """A name that the codec can read. `kind` is parameter, let, field, state, input (x and index) or own value (the
    name after `receive near`)."""

    kind: str
    span: Span
    is_read: bool = False


def check_codec(definition: tree.Codec, report: Collector) -> None:
    """Report errors of the body that don't depend on its arguments."""
    _CodecChecker(definition, report).check()


@dataclass(slots=True)
class _CodecChecker:
    definition: tree.Codec
    report: Collector
    variables: dict[str, CodecVariable] = field(default_factory=dict)
    has_per: bool = False
    after_receive: bool = False
    """Statements after `receive` run at the receiver."""

    def check(self) -> None:
        parameters = self.definition.parameters
        self.variables = {p.name: CodecVariable("parameter", p.span.first_word(p.name)) for p in parameters}
        self.variables["x"] = CodecVariable("input", self.definition.span)
        self.variables["index"] = CodecVariable("input", self.definition.span)
        before = self.report.error_count
        self.check_structure()
        for statement in self.definition.body:
            self.statement(statement)
        if self.report.error_count == before:
            self.warn_unread()

    def warn_unread(self) -> None:
        for name, variable in self.variables.items():
            if variable.kind != "input" and not variable.is_read:
                message = f"the {variable.kind} `{name}` is never used"
                self.report.warn("RX0110", message, variable.span, help="add the statement that uses it, or delete it")

    # --- which statements there are, and their order

    def check_structure(self) -> None:
        body = self.definition.body
        span = name_span(self.definition, "codec")
        codec = f"the codec `{truncated(self.definition.name)}`"
        receives = [s for s in body if isinstance(s, tree.ReceiveValue)]
        guards = [s for s in body if isinstance(s, tree.Guard)]
        if not receives:
            self.report.error("RX0230", f"{codec} has no `receive`", span, help="write how to decode: receive = ...")
        if not any(isinstance(s, tree.SendField) for s in body):
            self.report.error("RX0230", f"{codec} sends nothing", span, help="write send level: uint(8) = ...")
        self.check_once(receives, "receive")
        self.check_once([s for s in body if isinstance(s, tree.Per)], "per")
        self.check_once(guards, "guard")
        if receives:
            self.check_after_receive(body[body.index(receives[-1]) + 1 :], has_guard=bool(guards))
        for s in body:
            if isinstance(s, tree.State) and not guards:
                label, help_ = "the state changes only after a guard", "write a guard, or use a constant"
                self.report.error("RX0368", "a codec with a state needs a guard", s.span, label, help_)
        for guard in guards:
            self.check_guard(guard, decodes_near=any(s.near is not None for s in receives))

    def check_after_receive(self, statements: Sequence[tree.CodecStatement], has_guard: bool) -> None:
        """Check that only a guard, its lets and new values of states follow `receive`."""
        if statements and not has_guard:
            self.report.error("RX0230", "a statement after `receive`", statements[-1].span, "", "write `receive` last")
        elif has_guard and not any(isinstance(s, tree.Guard) for s in statements):
            last = self.definition.body[-1]
            self.report.error("RX0230", "a statement after `guard`", last.span, "", "write `guard` after `receive`")
        for s in statements:
            if has_guard and not isinstance(s, tree.Let | tree.Guard | tree.Assign):
                self.report.error(
                    "RX0230",
                    "a statement after `receive`",
                    s.span,
                    "",
                    "only `let`, `guard` and new values of states can follow it",
                )

    def check_guard(self, guard: tree.Guard, decodes_near: bool) -> None:
        if not decodes_near:
            help_ = "write `receive near y = ...`, or leave the guard out"
            self.report.error("RX0367", "a guard needs `receive near`", guard.span, "", help_)
        if not any(isinstance(s, tree.Per) for s in self.definition.body):
            help_ = "begin with per block(512) or per tensor"
            self.report.error("RX0230", "a guard needs a block to check", guard.span, help=help_)

    def check_once(self, statements: Sequence[tree.CodecStatement], keyword: str) -> None:
        for repeated in statements[1:]:
            first = Label(statements[0].span, "the first one")
            message = f"`{keyword}` is written twice"
            self.report.error("RX0230", message, repeated.span, "", "delete one of the two", [first])

    # --- statements

    def statement(self, s: tree.CodecStatement) -> None:
        match s:
            case tree.Per():
                self.per(s)
            case tree.Let():
                self.expression(s.value)
                if self.after_receive:
                    self.check_no_input(s.value)
                self.define(s.name, name_span(s, "let"), "let")
            case tree.SendField():
                self.expression(s.value)
                self.field_type(s.wire)
                self.define(s.name, name_span(s, "send"), "field")
            case tree.ReceiveValue():
                self.receive(s)
                self.after_receive = True
            case tree.Guard():
                self.expression(s.value)
                self.check_no_input(s.value)
            case tree.State():
                if s.value is not None:
                    self.constant(s.value)
                self.define(s.name, name_span(s, "state"), "state")
            case tree.Assign():
                self.assign(s)

    def per(self, s: tree.Per) -> None:
        if any(variable.kind in ("let", "field", "state") for variable in self.variables.values()):
            self.report.error("RX0230", "`per` must be the first statement", s.span, help="move it to the top")
        self.has_per = True
        if s.unit not in BLOCK_UNITS:
            help_ = did_you_mean(s.unit, BLOCK_UNITS) or "write per block(512), per tensor or per chunk"
            self.report.error("RX0230", f"no unit `{truncated(s.unit)}`", s.span, help=help_)
        elif s.unit == "block" and s.size is None:
            self.report.error("RX0230", "a block needs a size", s.span, help="write per block(512)")
        elif s.unit != "block" and s.size is not None:
            self.report.error("RX0230", f"`per {s.unit}` has no size", s.size.span, help=f"write per {s.unit}")
        if s.size is not None:
            self.constant(s.size)

    def receive(self, s: tree.ReceiveValue) -> None:
        if s.near is not None:
            start = s.span.source.text.index(s.near, s.span.source.text.index("near", s.span.start) + len("near"))
            self.define(s.near, Span(s.span.source, start, start + len(s.near)), "own value")
        self.expression(s.value)
        self.check_no_input(s.value)

    def assign(self, s: tree.Assign) -> None:
        variable = self.variables.get(s.name)
        if variable is None or variable.kind != "state" or s.operator != "=" or not self.after_receive:
            help_ = "a codec can only set its states, with `=` after `receive`: state reach = 0 ... reach = ..."
            self.report.error("RX0230", "this assignment is not allowed in a codec", s.span, "", help_)
        self.expression(s.value)
        self.check_no_input(s.value)

    def check_no_input(self, e: tree.Expression) -> None:
        for part in subexpressions(e):
            if isinstance(part, tree.Name) and part.name == "x":
                help_ = "use fields and parameters, or the receiver's own value y of `receive near y`"
                self.report.error("RX0234", "the receiver does not have `x`", part.span, help=help_)

    def define(self, name: str, span: Span, kind: str) -> None:
        """Define a name. A field may take the name of a let; the name then means the value that the receiver has."""
        earlier = self.variables.get(name)
        if name in BUILT_IN:
            label = f"a {kind} can't have this name"
            self.report.error("RX0104", f"`{name}` is a word of the language", span, label, "choose another name")
        elif earlier is not None and (earlier.kind, kind) != ("let", "field"):
            first = Label(earlier.span, f"the {earlier.kind} is here")
            self.report.error(
                "RX0106", f"`{truncated(name)}` is defined twice", span, "defined again", "choose another name", [first]
            )
        self.variables[name] = CodecVariable(kind, span)

    # --- types of fields

    def field_type(self, wire: tree.Wire) -> None:
        if wire.name == TABLE:
            self.table_type(wire)
            return
        self.check_no_further_argument(wire)
        if wire.name in INTEGER_TYPES:
            self.integer_type(wire)
        elif wire.name == TOP:
            self.top_type(wire)
        elif wire.name == FITTED:
            self.fitted_type(wire)
        elif wire.name not in NUMBER_TYPES:
            types = "use f32, f16, bf16, real, uint(n), int(n), table(levels), top(part) or fitted(bits)"
            help_ = did_you_mean(wire.name, (*NUMBER_TYPES, *INTEGER_TYPES, TABLE, TOP, FITTED)) or types
            self.report.error("RX0232", f"a field can't have the type `{truncated(wire.name)}`", wire.span, help=help_)
        elif wire.width is not None:
            self.report.error("RX0232", f"the width of {wire.name} is fixed", wire.span, help=f"write {wire.name}")

    def check_no_further_argument(self, wire: tree.Wire) -> None:
        further = (*wire.arguments[2 if wire.name == TOP else 1 :], *wire.keywords)
        if further and wire.name in (*NUMBER_TYPES, *INTEGER_TYPES, TOP, FITTED):
            example = "(1%, 4bit)" if wire.name == TOP else "" if wire.name in NUMBER_TYPES else "(8)"
            message = f"{wire.name} does not take this argument"
            self.report.error("RX0232", message, further[0].span, help=f"write {wire.name}{example}")

    def table_type(self, wire: tree.Wire) -> None:
        if not 2 <= len(wire.arguments) <= 2**MAX_FIELD_BITS:
            message, label = f"a table has 2 to {2**MAX_FIELD_BITS} levels", f"{len(wire.arguments)} given"
            self.report.error("RX0232", message, wire.span, label, "write table(-1, -0.3, 0.3, 1)")
        for level in wire.arguments:
            self.constant(level)
        for position, keyword in enumerate(wire.keywords):
            if position or keyword.name != ROUNDING:
                help_ = "write the levels, and then at most rounding = stochastic"
                self.report.error("RX0232", "table does not take this argument", keyword.span, help=help_)
            elif not (isinstance(keyword.value, tree.Name) and keyword.value.name in ROUNDINGS):
                self.constant(keyword.value)

    def integer_type(self, wire: tree.Wire) -> None:
        if wire.width is None:
            self.report.error("RX0232", f"{wire.name} needs a width", wire.span, help=f"write {wire.name}(8)")
            return
        self.constant(wire.width)
        if isinstance(wire.width, tree.Number | tree.Quantity):
            bits = wire.width.value
            if not bits.is_integer() or not 1 <= bits <= MAX_FIELD_BITS:
                message = f"a field can't have {truncated(wire.width.span.text)} bits"
                label, help_ = f"a field has 1 to {MAX_FIELD_BITS} bits", "use fewer bits, or a type such as f32"
                self.report.error("RX0232", message, wire.span, label, help_)

    def top_type(self, wire: tree.Wire) -> None:
        if wire.width is None:
            help_ = "write top(1%), or a number of elements: top(32)"
            self.report.error("RX0236", "`top` needs the part of a block that it sends", wire.span, help=help_)
        else:
            self.constant(wire.width)
        if isinstance(wire.values, tree.Name) and wire.values.name in self.variables:
            self.constant(wire.values)
        if not self.has_per:
            self.has_per = True  # report this once
            self.report.error("RX0230", "`top` needs a block to choose from", wire.span, help="begin with per tensor")

    def fitted_type(self, wire: tree.Wire) -> None:
        if wire.width is None:
            self.report.error("RX0232", "`fitted` needs the bits for each element", wire.span, help="write fitted(3)")
        else:
            self.constant(wire.width)
        if not self.has_per:
            self.has_per = True  # report this once
            self.report.error("RX0230", "`fitted` needs a block", wire.span, help="begin with per block(4096)")

    # --- expressions

    def constant(self, e: tree.Expression) -> None:
        """Check a width or block size, which must consist of numbers, parameters and lets."""
        for part in subexpressions(e):
            if isinstance(part, tree.Name) and part.name in self.variables:
                kind = self.variables[part.name].kind
                if kind not in ("parameter", "let"):
                    self.report.error(
                        "RX0232",
                        f"`{part.name}` is not a constant",
                        part.span,
                        "its value is known only during training",
                        "use numbers and parameters of the codec",
                    )
        self.expression(e)

    def expression(self, e: tree.Expression) -> None:
        roundings = set(_roundings(e))
        for part in subexpressions(e):
            match part:
                case tree.Name() if id(part) not in roundings:
                    self.name(part)
                case tree.Call():
                    self.call(part)
                case tree.Binary(operator="@") | tree.Attribute(name="T"):
                    label, help_ = "a codec sees its values as one row", "compute the factors in an algorithm"
                    self.report.error("RX0231", "a codec can't use matrices", part.span, label, help_)
                case tree.String() | tree.Attribute():
                    help_ = "use x, lets, fields and parameters"
                    self.report.error("RX0231", "a codec can't use this value", part.span, help=help_)
                case tree.Quantity(unit=unit) if unit not in ("%", "bit"):
                    label = "arithmetic takes numbers, percentages and bits"
                    self.report.error("RX0231", "not a plain number", part.span, label)

    def name(self, e: tree.Name) -> None:
        variable = self.variables.get(e.name)
        if variable is not None:
            variable.is_read = True
        elif e.name == CHOSEN and not self.has_per:
            help_ = "begin with per block(100)"
            self.report.error("RX0237", "`chosen` needs a block to choose from", e.span, "", help_)
        elif e.name != CHOSEN:
            help_ = did_you_mean(e.name, self.variables) or NAMES_HELP
            self.report.error("RX0231", f"no name `{truncated(e.name)}` in this codec", e.span, "", help_)

    def call(self, e: tree.Call) -> None:
        span = e.span.first_word(e.function)
        count = arity(e.function, Where.CODEC)
        if count is None:
            known = [name for name in FUNCTIONS if arity(name, Where.CODEC)]
            help_ = did_you_mean(e.function, known) or f"functions are {join_words(known, 'and')}"
            self.report.error("RX0233", f"no function `{truncated(e.function)}` in a codec", span, "", help_)
        elif not count[0] <= len(e.arguments) <= count[1]:
            message = f"`{e.function}` takes {arguments_text(*count)}"
            self.report.error("RX0233", message, e.span, f"{len(e.arguments)} given")
        elif e.keywords:
            message = f"`{e.function}` takes no arguments by name"
            self.report.error("RX0233", message, e.keywords[0].span, help="write the value alone")
        elif e.function in REDUCTIONS and len(e.arguments) == 1 and not self.has_per:
            self.has_per = True  # report this once
            self.report.error(
                "RX0230",
                f"`{e.function}` needs a block to reduce",
                span,
                help="begin with per block(512), per tensor or per chunk",
            )


def _roundings(e: tree.Expression) -> Iterator[int]:
    """The ids of the nodes that are the second argument of `round`, which are words and not names of values."""
    for part in subexpressions(e):
        if isinstance(part, tree.Call) and part.function == "round" and len(part.arguments) == 2:
            mode = part.arguments[1]
            if isinstance(mode, tree.Name) and mode.name in ROUNDINGS:
                yield id(mode)
