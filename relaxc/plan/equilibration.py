"""Defines which parameters `equilibrate` scales, and which matrices they consist of. scales.py computes the scales.

The elements of a codec block share one step size, so the elements of a weak row round to 0 beside strong rows. The
gradient exchange therefore multiplies weak rows and columns by powers of two, and divides their mean afterwards.
"""

from __future__ import annotations

from math import prod
from typing import NamedTuple

from relaxc.plan.parameters import Parameter

PERIOD = 17
"""The number of exchanges from one measurement of the norms to the next. It is prime, so that a loop that alternates
between several tasks measures each of them in turn."""
LARGEST_EXPONENT = 12
"""No scale of a row or a column exceeds this power of two."""
NORM_BYTES = 8
"""The norms are summed in f64, so that the order of the additions doesn't decide a scale."""
MEASURED_AT_ONCE = 1 << 20
"""The most elements that a worker converts to f64 at a time."""
SHORTEST_LINE = 16
"""A shorter row or column, as in a LoRA adapter, gets no scale, since its norm would add too many bytes."""


class Stack(NamedTuple):
    """The sizes of a parameter as matrices. Only a stack of experts has more than one matrix."""

    matrices: int
    rows: int
    columns: int

    @property
    def measured_rows(self) -> int:
        """The number of rows of a matrix that have a norm and a scale: all or none."""
        return self.rows if self.columns >= SHORTEST_LINE else 0

    @property
    def measured_columns(self) -> int:
        return self.columns if self.rows >= SHORTEST_LINE else 0

    @property
    def norms(self) -> int:
        """The number of the measured rows and columns of all matrices."""
        return self.matrices * (self.measured_rows + self.measured_columns)


def measures_norms(exchange: int) -> bool:
    """Whether an exchange measures the norms. The first two do, since each can scale rows or columns, but not both."""
    return exchange % PERIOD == 0 or exchange == 1


def stack_of(parameter: Parameter) -> Stack | None:
    """Return the matrices of a parameter, or None if it gets no scales.

    A shard has its own matrices. A flat fragment uses the matrices of the whole parameter, and starts at element
    `parameter.first`. An embedding gets no scales, since each step uses different rows. An f16 parameter gets none,
    since a scaled element could overflow.
    """
    shape = parameter.shape if len(parameter.shape) > 1 else parameter.full_shape
    if len(shape) < 2 or not parameter.elements or parameter.dtype == "f16" or "embedding" in parameter.roles:
        return None
    if len(shape) == 3 and min(shape[1:]) >= SHORTEST_LINE:  # Any other 3-D weight is taken for a Conv1d.
        return Stack(*shape)
    stack = Stack(1, shape[0], prod(shape[1:]))
    return stack if stack.norms else None
