"""The syntax tree: one class for each production of grammar/relax.lark. Each node has its span in the text.

Spans are ignored when nodes are compared, so that parse(format(file)) == file.
"""

from dataclasses import dataclass, field

from relaxc.compiler.syntax.diagnostics import Source, Span


@dataclass(frozen=True)
class Node:
    span: Span = field(compare=False, repr=False)


# --- expressions


@dataclass(frozen=True)
class Number(Node):
    """A number without a unit. `text` is its spelling in the file, so that the formatter keeps `1e-8`."""

    value: float
    text: str = field(compare=False)


@dataclass(frozen=True)
class Quantity(Node):
    """A number with a unit: 8bit, 1%, 5ms, 100Mbps. `value` is in that unit."""

    value: float
    unit: str


@dataclass(frozen=True)
class String(Node):
    value: str


@dataclass(frozen=True)
class Name(Node):
    name: str


@dataclass(frozen=True)
class Attribute(Node):
    """`optimizer.weight_decay`"""

    base: str
    name: str


@dataclass(frozen=True)
class Keyword(Node):
    name: str
    value: Expression


@dataclass(frozen=True)
class Call(Node):
    function: str
    arguments: tuple[Expression, ...]
    keywords: tuple[Keyword, ...] = ()


@dataclass(frozen=True)
class Unary(Node):
    """`operator` is "-" or "not"."""

    operator: str
    operand: Expression


@dataclass(frozen=True)
class Binary(Node):
    """`operator` is one of + - * / ^ and or < <= > >= == !="""

    operator: str
    left: Expression
    right: Expression


Expression = Number | Quantity | String | Name | Attribute | Call | Unary | Binary


# --- statements of an algorithm


@dataclass(frozen=True)
class State(Node):
    name: str
    value: Expression | None


@dataclass(frozen=True)
class Let(Node):
    name: str
    value: Expression


@dataclass(frozen=True)
class Assign(Node):
    """`operator` is one of = += -= *= /="""

    name: str
    operator: str
    value: Expression


@dataclass(frozen=True)
class Step(Node):
    pass


@dataclass(frozen=True)
class Every(Node):
    period: Expression
    body: tuple[Statement, ...]


@dataclass(frozen=True)
class After(Node):
    delay: Expression
    body: tuple[Statement, ...]


@dataclass(frozen=True)
class PhaseBlock(Node):
    name: str
    length: Expression | None
    body: tuple[Statement, ...]


Statement = State | Let | Assign | Step | Every | After | PhaseBlock


# --- statements of a codec


@dataclass(frozen=True)
class Per(Node):
    """`per block(512)`, `per tensor`, `per chunk`"""

    unit: str
    size: Expression | None


@dataclass(frozen=True)
class Wire(Node):
    """The type of a sent field: `f32`, `uint(width)`, `top(width, values)` or `table(level, level, ...)`."""

    name: str
    arguments: tuple[Expression, ...] = ()
    keywords: tuple[Keyword, ...] = ()

    @property
    def width(self) -> Expression | None:
        return self.arguments[0] if self.arguments else None

    @property
    def values(self) -> Expression | None:
        """The codec for the values of a `top` field."""
        return self.arguments[1] if self.name == "top" and len(self.arguments) > 1 else None


@dataclass(frozen=True)
class SendField(Node):
    name: str
    wire: Wire
    value: Expression


@dataclass(frozen=True)
class ReceiveValue(Node):
    near: str | None
    value: Expression


@dataclass(frozen=True)
class Guard(Node):
    value: Expression


CodecStatement = Per | State | Let | SendField | ReceiveValue | Guard | Assign


# --- items of a file


@dataclass(frozen=True)
class FormalParameter(Node):
    """A parameter of an algorithm or codec, with its default."""

    name: str
    default: Expression | None


@dataclass(frozen=True)
class Param(Node):
    name: str
    value: Expression


@dataclass(frozen=True)
class Clause(Node):
    key: str
    key_span: Span = field(compare=False, repr=False)
    value: Expression


@dataclass(frozen=True)
class Cluster(Node):
    clauses: tuple[Clause, ...]


@dataclass(frozen=True)
class Relax(Node):
    """`relax gradients for ... { ... }` (algorithm is None) or `relax with choco { ... }` (quantity is None).

    `clauses` is None for a statement without braces. Bare clauses, which stand without `relax` and braces, have neither
    a quantity nor an algorithm.
    """

    quantity: str | None
    algorithm: str | None
    target_span: Span = field(compare=False, repr=False)
    selector: Expression | None
    clauses: tuple[Clause, ...] | None

    @property
    def is_bare(self) -> bool:
        return self.quantity is None and self.algorithm is None


@dataclass(frozen=True)
class Algorithm(Node):
    name: str
    parameters: tuple[FormalParameter, ...]
    body: tuple[Statement, ...]


@dataclass(frozen=True)
class Codec(Node):
    name: str
    parameters: tuple[FormalParameter, ...]
    body: tuple[CodecStatement, ...]


Item = Param | Cluster | Relax | Algorithm | Codec


@dataclass(frozen=True)
class Comment(Node):
    """`text` starts with `#`. `own_line` is false for a comment after code."""

    text: str
    own_line: bool


@dataclass(frozen=True)
class File:
    source: Source = field(compare=False, repr=False)
    items: tuple[Item, ...]
    comments: tuple[Comment, ...] = field(compare=False)
