"""The arithmetic of a field with a table of levels, such as `send code: table(-1, 0, 0.5, 1) = x`.

The field is lowered to a `uint` with the index of a level, and to comparisons and `where`. So the interpreter and the
kernels need no operation of their own. The expressions are balanced trees, since 256 levels would be too deep a chain.
"""

from collections.abc import Sequence
from itertools import pairwise

from relaxc.compiler.ir.program import Apply, Constant, Expression, Read, StochasticRound


def index_bits(levels: Sequence[float]) -> int:
    return (len(levels) - 1).bit_length()


def nearest_index(value: Read, levels: Sequence[float]) -> Expression:
    """The index of the level that is nearest to `value`. A tie gives the lower level, and NaN the first."""
    return _count_below(value, [low / 2 + high / 2 for low, high in pairwise(levels)])


def lower_index(value: Read, levels: Sequence[float]) -> Expression:
    """The index of the lower one of the two levels between which `value` is rounded."""
    return _count_below(value, levels[1:-1])


def drawn_index(value: Read, lower: Read, levels: Sequence[float]) -> Expression:
    """`lower` or the next index, at random, so that the expected level is `value`."""
    gaps = [high - low for low, high in pairwise(levels)]
    fraction = Apply("/", (Apply("-", (value, entry(lower, levels[:-1]))), entry(lower, gaps)))
    return Apply("+", (lower, Apply("clamp", (StochasticRound(fraction), Constant(0.0), Constant(1.0)))))


def entry(index: Read, entries: Sequence[float], first: int = 0) -> Expression:
    """The entry with this index. `first` is the index of `entries[0]`."""
    if len(entries) == 1:
        return Constant(entries[0])
    half = len(entries) // 2
    is_low = Apply("<", (index, Constant(float(first + half))))
    return Apply("where", (is_low, entry(index, entries[:half], first), entry(index, entries[half:], first + half)))


def _count_below(value: Read, borders: Sequence[float]) -> Expression:
    """The number of borders that are below `value`."""
    if len(borders) <= 1:
        return Apply(">", (value, Constant(borders[0]))) if borders else Constant(0.0)
    half = len(borders) // 2
    return Apply("+", (_count_below(value, borders[:half]), _count_below(value, borders[half:])))
