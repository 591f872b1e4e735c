"""Computes the sizes of a parameter's matrices from their extents.

A parameter is a matrix whose rows are the outputs of its layer, and whose columns are the inputs. Its first dimension
counts the rows, and all other dimensions count the columns. The role `transposed` swaps the two sides.
"""

from dataclasses import replace
from math import ceil

from relaxc.plan.enums import SHORTER_SIDE, WHOLE, Extent, Side
from relaxc.plan.parameters import Parameter

DIGITS = 9
"""A fraction of a side is rounded to this many digits first. In floating point, 7 % of 100 is slightly more than 7."""


def size_of(parameter: Parameter, extent: Extent) -> tuple[int, int]:
    """Return the numbers of rows and columns of a matrix with this extent.

    A fraction refers to the parameter's shorter side, and is rounded up. No count exceeds the shorter side.
    """
    rows, columns = parameter.sides
    shorter = min(rows, columns)

    def length(side: Side) -> int:
        if isinstance(side, str):
            return {"rows": rows, "columns": columns, SHORTER_SIDE: shorter}[side]
        return min(shorter, max(1, ceil(round(side * shorter, DIGITS))) if side < 1 else int(side))

    return length(extent[0]), length(extent[1])


def resized(parameter: Parameter, extent: Extent) -> Parameter:
    """Return the parameter as codecs, routes and buffers see it for a value of this extent."""
    return parameter if extent == WHOLE else replace(parameter, shape=size_of(parameter, extent), unsharded_shape=None)


def describe_extent(extent: Extent) -> str:
    """Return an extent as error messages show it, such as `(columns, 4)` or `(rows, 25%)`."""
    sides = (side if isinstance(side, str) else f"{100 * side:g}%" if side < 1 else str(int(side)) for side in extent)
    return f"({', '.join(sides)})"
