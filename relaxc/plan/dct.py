"""The coefficients of the orthonormal cosine transform (DCT-II), with the same bits on every processor.

A block is a matrix whose rows are runs of `side` elements in memory. The last block may be shorter: its full rows form
one matrix, and the remaining elements another one with a single row. So n elements have n coefficients, and no padding
is sent. A matrix is transformed along its rows and then along its columns; the inverse starts with the columns. Each
result is a sum in ascending order that starts from +0, in the type of the arithmetic and without fused multiply-add.

Coefficient (k, j) of length n is sqrt((1 if k == 0 else 2) / n) * cos(pi * (2 j + 1) k / (2 n)). Libraries differ in
the last bits of a cosine, so it is computed in f64 by the operations below, which all processors round alike, and
rounded once. runtime/relaxrt/cpu/dct.h does the same in C++.
"""

import math

TERMS = 9
"""Terms of the power series."""
LARGEST_SIDE = 128


def matrices(elements: int, side: int) -> list[tuple[int, int, int]]:
    """The matrices of a block with this number of elements, as (first element, rows, columns)."""
    rows, rest = divmod(elements, side)
    return [matrix for matrix in ((0, rows, side), (rows * side, 1, rest)) if matrix[1] and matrix[2]]


def coefficients(length: int) -> list[list[float]]:
    """The matrix of the transform in f64. Row k gives coefficient k."""
    first, other = math.sqrt(1.0 / length), math.sqrt(2.0 / length)
    return [
        [(other if k else first) * cosine((2 * j + 1) * k % (4 * length), length) for j in range(length)]
        for k in range(length)
    ]


def cosine(turn: int, length: int) -> float:
    """cos(pi * turn / (2 * length)), for 0 <= turn < 4 * length."""
    if turn > 2 * length:
        turn = 4 * length - turn
    if turn > length:
        return -_cosine_of_quarter(2 * length - turn, length)
    return _cosine_of_quarter(turn, length)


def _cosine_of_quarter(turn: int, length: int) -> float:
    """Compute `cosine` for turn <= length: by the power series of the cosine up to pi / 4, and of the sine above."""
    by_sine = 2 * turn > length
    angle = math.pi * float(length - turn if by_sine else turn) / float(2 * length)
    square = angle * angle
    result = 1.0
    for k in range(2 * TERMS, 0, -2):
        result = 1.0 - square / float(k * (k + 1) if by_sine else (k - 1) * k) * result
    return angle * result if by_sine else result
