"""Find out if differences between workers and compression errors die out.

The body is a linear recurrence (linear_recurrence.py). This module disturbs each input once, and follows how much of
the disturbance remains in the weights. Plain Python is fast enough, since the matrices have one row for each state.
"""

from __future__ import annotations

from enum import Enum
from math import log2

from relaxc.compiler.analysis.linear_recurrence import (
    NonlinearBody,
    Recurrence,
    block_period,
    iteration,
    reads_time,
    state_variables,
)
from relaxc.compiler.ir.program import Body, Encode, PhaseBlock, exchanges
from relaxc.compiler.ir.replication import phase_blocks_of
from relaxc.kinds import ExchangeKind
from relaxc.protocol.topology.topology import Topology

Matrix = list[list[complex]]

SQUARINGS = 20
"""A push is followed for 2^20 cycles of blocks, after which a factor of 1 - 1e-5 a cycle leaves nothing."""
VANISHED = 1e-6
"""The remaining share of a push that has died out."""
MIN_GROWTH = 1e-4
"""The least logarithm (base 2) of the factor per cycle that counts as growth."""
MIDDLE = 0.5
"""An eigenvalue that every topology has or comes near to, for some number of workers."""
NEAR_LOWEST = -0.9999
BELOW_ALL = -2.0
"""Lower than any eigenvalue of a mixing matrix."""
PRECISION = 1e-5
"""The precision to which the smallest stable eigenvalue is computed."""
FIRST_ITERATION, ERROR_CYCLES = 100, 64
"""Compression errors are tried from this iteration on, and followed for so many cycles."""
REMAINING_ERROR = 0.1
"""An error that leaves a larger share than this in the weights accumulates. SparseLoCo leaves 5 %, since its memory of
errors decays."""


class Stability(Enum):
    """How a difference between workers develops: it dies out, keeps its size, or grows."""

    SETTLES = 0
    STAYS = 1
    GROWS = 2


def mixing_topology(body: Body) -> Topology | None:
    """The topology of the body's mixes, if all of them have the same one."""
    topologies = {e.topology for e in exchanges(body.statements) if e.kind == ExchangeKind.MIX}
    return topologies.pop() if len(topologies) == 1 else None


def stability(body: Body, eigenvalue: complex) -> Stability | None:
    """How a difference develops in an eigenvector of W with this eigenvalue. The worst `phase` block of the body
    counts; `phase` blocks without a mix don't. None if it can't be computed."""
    if reads_time(body):
        return None
    try:
        phase_blocks = [
            _phase_block_stability(body, phase_block, eigenvalue)
            for phase_block in phase_blocks_of(body.statements)
            if _mixes(body, phase_block)
        ]
    except NonlinearBody:
        return None
    return max(phase_blocks, key=lambda s: s.value, default=None)


def min_stable_eigenvalue(body: Body) -> float | None:
    """The bound above which an eigenvalue of W lets differences die out.

    -1 if this holds for all eigenvalues between -1 and 1, BELOW_ALL if it holds for -1 too, 1 if it holds for none,
    None if it can't be computed.
    """
    lowest, middle = stability(body, NEAR_LOWEST), stability(body, MIDDLE)
    if lowest is None or middle is None:
        return None
    if middle is not Stability.SETTLES:
        return 1.0
    if lowest is Stability.SETTLES:
        return BELOW_ALL if stability(body, -1.0) is Stability.SETTLES else -1.0
    low, high = NEAR_LOWEST, MIDDLE
    while high - low > PRECISION:
        between = (low + high) / 2
        low, high = (low, between) if stability(body, between) is Stability.SETTLES else (between, high)
    return high


def accumulated_error(body: Body, encode: Encode) -> float:
    """The share of a compression error of `encode` that stays in the weights, if the error is equal on all workers.
    Return 0 for a share of at most REMAINING_ERROR."""
    error = f"+error.{encode.encoding_id}"
    try:
        share = max(_share_in_weight(body, phase_block, error) for phase_block in phase_blocks_of(body.statements))
    except NonlinearBody:
        return 0
    return share if share > REMAINING_ERROR else 0


def _mixes(body: Body, phase_block: str) -> bool:
    statements = tuple(s for s in body.statements if not isinstance(s, PhaseBlock) or s.name == phase_block)
    return any(e.kind == ExchangeKind.MIX for e in exchanges(statements))


def _phase_block_stability(body: Body, phase_block: str, eigenvalue: complex) -> Stability:
    cycle, push = _cycle(body, phase_block, eigenvalue)
    if not push[0]:
        return Stability.SETTLES
    power, exponent = cycle, 0.0
    for _ in range(SQUARINGS):
        power, more = _normalized(_product(power, power))
        exponent = 2 * exponent + more
    remaining = _largest_weight(cycle, _product(power, push))
    if remaining == 0 or log2(remaining) + exponent < log2(VANISHED):
        return Stability.SETTLES
    return Stability.GROWS if (log2(remaining) + exponent) / 2**SQUARINGS > MIN_GROWTH else Stability.STAYS


def _largest_weight(cycle: Matrix, state: Matrix) -> float:
    """The size of the push in the weights, in this cycle or one of the next two: an oscillation may pass through
    zero."""
    largest = 0.0
    for _ in range(3):
        largest = max(largest, *(abs(x) for x in state[0]))
        state = _product(cycle, state)
    return largest


def _cycle(body: Body, phase_block: str, eigenvalue: complex) -> tuple[Matrix, Matrix]:
    """The matrix of a whole cycle of the body's blocks, and the result of disturbances in all of its iterations. The
    disturbances have different sizes, so that they don't cancel."""
    names, iterations = state_variables(body), {}
    cycle = block_period(body, phase_block)
    for blocks in cycle:
        if blocks not in iterations:
            iterations[blocks] = iteration(body, phase_block, blocks, eigenvalue)
    inputs = sorted({name for i in iterations.values() for name in i.inputs() if not name.startswith("+error")})
    matrix = [[complex(i == j) for j in range(len(names))] for i in range(len(names))]
    push: Matrix = [[0j] * len(inputs) for _ in names]
    for number, blocks in enumerate(cycle):
        step, pushed = _matrix(iterations[blocks], names, names), _matrix(iterations[blocks], names, inputs)
        size = 1 + (number * 0.618034) % 1
        matrix = _product(step, matrix)
        carried = _product(step, push)
        push = [[c + size * p for c, p in zip(*rows, strict=True)] for rows in zip(carried, pushed, strict=True)]
    return matrix, push


def _share_in_weight(body: Body, phase_block: str, error: str) -> float:
    """The share of an error of the first cycle that is still in the weights after ERROR_CYCLES cycles."""
    names, cycle, timed = state_variables(body), block_period(body, phase_block), reads_time(body)
    iterations: dict[object, Recurrence] = {}
    state, largest = [[0j] for _ in names], 0.0
    for number in range(ERROR_CYCLES * len(cycle)):
        blocks = cycle[number % len(cycle)]
        key = (blocks, number) if timed else blocks
        if key not in iterations:
            iterations[key] = iteration(body, phase_block, blocks, 1.0, float(FIRST_ITERATION + number))
        state = _product(_matrix(iterations[key], names, names), state)
        if number < len(cycle):
            errors = _matrix(iterations[key], names, [error])
            state = [[a + b] for (a,), (b,) in zip(state, errors, strict=True)]
        largest = max(largest, abs(state[0][0]))
    return abs(state[0][0]) / largest if largest else 0


# --- small matrices


def _matrix(one: Recurrence, rows: tuple[str, ...], columns: tuple[str, ...] | list[str]) -> Matrix:
    return [[complex(one.after[row].get(column, 0)) for column in columns] for row in rows]


def _product(a: Matrix, b: Matrix) -> Matrix:
    columns = list(zip(*b, strict=True))
    return [[sum((x * y for x, y in zip(row, column, strict=True)), 0j) for column in columns] for row in a]


def _normalized(a: Matrix) -> tuple[Matrix, float]:
    """The matrix divided by its largest element, and the logarithm (base 2) of this element."""
    largest = max(abs(x) for row in a for x in row)
    if largest == 0:
        return a, 0.0
    return [[x / largest for x in row] for row in a], log2(largest)
