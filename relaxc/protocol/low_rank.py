"""The shapes of the low-rank factors of a parameter, and their first values (PowerSGD, Vogels et al. 2019).

A parameter is a matrix M with its first dimension as rows and all others as columns; a vector is n x 1, a scalar 1 x 1.
The exchange sends P = M Q and then Q = M' P, with `rank` columns each, but no more than M has rows or columns.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from math import prod
from typing import TYPE_CHECKING, Any

from relaxc.protocol.random_numbers import random_bits, splitmix

if TYPE_CHECKING:
    from numpy.typing import NDArray

FIRST_Q = 7
"""Separates these random numbers from others with the same seed."""


@dataclass(frozen=True)
class Factors:
    """The shapes of the factors: P is (rows, rank), Q is (columns, rank). All are 0 for an empty parameter."""

    rows: int
    columns: int
    rank: int

    @property
    def p(self) -> int:
        """The elements of P."""
        return self.rows * self.rank

    @property
    def q(self) -> int:
        """The elements of Q."""
        return self.columns * self.rank


def factors_of(shape: Sequence[int], rank: int) -> Factors:
    rows, columns = prod(shape[:1]), prod(shape[1:])
    if rows == 0 or columns == 0:
        return Factors(0, 0, 0)
    return Factors(rows, columns, min(rank, rows, columns))


def first_q(seed: int, encoding_id: int, parameter: int, elements: int) -> NDArray[Any]:
    """The first Q by rows, in f64: normal random numbers, which all workers draw from the same seed.

    The last bit may differ between processors. That has no effect after the first exchange, because from then on all
    workers use the same exchanged Q.
    """
    import numpy as np

    key = random_bits(seed, FIRST_Q, encoding_id, parameter)
    uniform = np.array([splitmix(key ^ k) >> 11 for k in range(2 * elements)], np.float64) * 2.0**-53
    radius = np.sqrt(-2 * np.log(1 - uniform[::2]))
    normal: NDArray[Any] = radius * np.cos(2 * np.pi * uniform[1::2])
    return normal
