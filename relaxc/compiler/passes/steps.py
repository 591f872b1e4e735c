"""The normal form of a body: a list of items, each of which does one thing.

Exchanges, encodings and norms are items of their own, in front of the statement that uses their result:

    weight = weight + 0.5 * mix(weight, ring)

becomes

    ExchangeStep(0, value=weight)
    Assign(weight, weight + 0.5 * exchange.0)

Generated names: `exchange.N` is the result of exchange N, `coded.C` the decoded value of the encoded message C,
`norm.N` a norm (one number per parameter), `self_weight.N` a self weight. All other expressions are plain arithmetic.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

from relaxc.compiler.ir.program import After, Assign, Codec, Every, Exchange, Expression, Let, PhaseBlock, Step
from relaxc.compiler.syntax.source import Span
from relaxc.kinds import Shape


def result_name(exchange: int) -> str:
    return f"exchange.{exchange}"


def decoded_name(message: str) -> str:
    return f"coded.{message}"


@dataclass(frozen=True)
class EncodeStep:
    """Encode `value`; the encoded message is called `name`."""

    name: str
    value: Expression
    codec: Codec
    encoding_id: int
    span: Span | None


@dataclass(frozen=True)
class ExchangeStep:
    """Start exchange `number` of `value`, or of the encoded `message`; the other one is None."""

    number: int
    value: Expression | None
    message: str | None


@dataclass(frozen=True)
class NormStep:
    """Compute a norm; `value` is a Reduce."""

    name: str
    value: Expression


@dataclass(frozen=True)
class BackwardBoundary:
    """The end of the work that is done before `backward()` returns. It comes after the last assignment to `grad`.
    Later items read `grad` as the user's loop has left it, for example after gradient clipping."""


@dataclass(frozen=True)
class CapturedValues:
    """Values that an `after` block takes from the iteration that started it."""

    numbers: tuple[str, ...] = ()
    """Host scalars."""
    saved: tuple[tuple[str, int], ...] = ()
    """Tensors and parameter scalars: name, and number of the saved value that holds it."""
    exchanges: tuple[int, ...] = ()
    """Exchanges whose results are awaited when the block runs."""
    lets: tuple[Let, ...] = ()
    """Definitions that depend on these exchanges, and are therefore computed when the block runs."""

    @property
    def names(self) -> frozenset[str]:
        results = map(result_name, self.exchanges)
        return frozenset([*self.numbers, *(n for n, _ in self.saved), *results, *(let.name for let in self.lets)])


@dataclass(frozen=True)
class BlockStep:
    """An `every`, `phase` or `after`. `predicate` is the index of its predicate. Only an `after` has
    `captured` values."""

    predicate: int
    statement: Every | PhaseBlock | After
    body: tuple[Item, ...]
    captured: CapturedValues


Item = Let | Assign | Step | EncodeStep | ExchangeStep | NormStep | BackwardBoundary | BlockStep


def value_of(item: Item) -> Expression | None:
    return item.value if isinstance(item, Let | Assign | EncodeStep | ExchangeStep | NormStep) else None


def all_items(items: tuple[Item, ...]) -> Iterator[Item]:
    """The items in text order, each block followed by its content."""
    for item in items:
        yield item
        if isinstance(item, BlockStep):
            yield from all_items(item.body)


@dataclass
class ExchangeUse:
    """An exchange of a body, and when its result is used."""

    exchange: Exchange
    message: str | None
    """The encoded message that it sends, where the spec encodes explicitly."""
    block: int
    """The block that starts it. An asynchronous exchange belongs to its `after async`."""
    copies: int = 1
    """How many of its rounds can be in flight at the same time."""
    after: int = -1
    """The `after` block that reads the result in a later iteration, -1 for none."""
    used_at_once: bool = False
    """Whether the iteration that starts the exchange also reads the result."""
    shape: Shape = Shape.TENSOR
    asynchronous: bool = False

    @property
    def delayed(self) -> bool:
        return self.after >= 0
