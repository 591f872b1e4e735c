"""Find the exchanges that each `after async` starts: the exchanges whose results its block reads.

An asynchronous exchange starts only if the previous one of the same block has been applied. Each worker decides this
for itself, so nothing outside of the block may depend on the exchange (asynchronous.py checks that).
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field

from relaxc.compiler.analysis.summary import captured_lets, lets_of_statements
from relaxc.compiler.ir.program import After, Encode, Exchange, Expression, Let, Read, Statement, children, flattened


@dataclass(frozen=True)
class AsyncBlocks:
    """The exchanges and lets that belong to each `after async`, by the number of its block."""

    exchanges: dict[int, int] = field(default_factory=dict)
    """The block of each exchange, by the exchange's encoding id."""
    messages: dict[int, int] = field(default_factory=dict)
    """Encoded messages that these exchanges send, by encoding id."""
    encoded: dict[str, int] = field(default_factory=dict)
    """Lets that depend on such an encoded message."""
    awaited: dict[str, int] = field(default_factory=dict)
    """Lets that depend on the result of such an exchange, so that they are known only when it is applied."""


def async_blocks_of(statements: tuple[Statement, ...]) -> AsyncBlocks:
    lets = lets_of_statements(statements)
    blocks = AsyncBlocks()
    for after in async_statements(statements):
        for e in captured_expressions(after, lets):
            if isinstance(e, Exchange):
                _add_exchange(e, after.block, lets, blocks)
    inside = {s.name for after in async_statements(statements) for s in flattened(after.body) if isinstance(s, Let)}
    _add_lets((let for name, let in lets.items() if name not in inside), blocks)
    return blocks


def async_statements(statements: tuple[Statement, ...]) -> Iterator[After]:
    return (s for s in flattened(statements) if isinstance(s, After) and s.asynchronous)


def captured_expressions(after: After, lets: Mapping[str, Let]) -> Iterator[Expression]:
    """All expressions outside of the block that its content depends on. Exchanges are included, the values that they
    send are not."""
    seen = set(captured_lets(after, lets))
    pending: list[Expression] = [lets[name].value for name in sorted(seen)]
    while pending:
        e = pending.pop()
        yield e
        if isinstance(e, Read) and e.name in lets and e.name not in seen:
            seen.add(e.name)
            pending.append(lets[e.name].value)
        pending += direct_operands(e)


def direct_operands(e: Expression) -> tuple[Expression, ...]:
    """The operands of `e`; none for an exchange, whose result is another value than the one that it sends."""
    return () if isinstance(e, Exchange) else children(e)


def outside_exchanges(e: Expression) -> Iterator[Expression]:
    """`e` and its subexpressions, but for the values that exchanges send."""
    yield e
    for part in direct_operands(e):
        yield from outside_exchanges(part)


def _add_exchange(e: Exchange, block: int, lets: Mapping[str, Let], blocks: AsyncBlocks) -> None:
    blocks.exchanges[e.encoding_id] = block
    value = e.value
    while isinstance(value, Read) and value.name in lets:
        value = lets[value.name].value
    if isinstance(value, Encode):
        blocks.messages[value.encoding_id] = block


def _add_lets(lets: Iterable[Let], blocks: AsyncBlocks) -> None:
    """`lets` are in text order, so that each let comes after the lets that it reads."""
    for let in lets:
        for e in outside_exchanges(let.value):
            match e:
                case Exchange(encoding_id=encoding_id) if encoding_id in blocks.exchanges:
                    blocks.awaited[let.name] = blocks.exchanges[encoding_id]
                case Encode(encoding_id=encoding_id) if encoding_id in blocks.messages:
                    blocks.encoded[let.name] = blocks.messages[encoding_id]
                case Read(name=name):
                    if name in blocks.awaited:
                        blocks.awaited[let.name] = blocks.awaited[name]
                    if name in blocks.encoded:
                        blocks.encoded[let.name] = blocks.encoded[name]
