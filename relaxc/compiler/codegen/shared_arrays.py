"""Lets the scratch arrays of a CUDA kernel share memory if their lifetimes don't overlap.

Shared memory holds only two arrays of f32 for a block of 4096 elements, beside smaller arrays. A thread takes the same
elements in each loop, and reads them before it writes. So a loop may reuse the memory of an array that it reads for the
last time. Barriers separate all other accesses to scratch.
"""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from relaxc.compiler.codegen.kernel_ir import BLOCKWISE, LoopNest


class Moment(NamedTuple):
    """A part of a stage of a kernel's main section. Moments compare in the order in which the parts run."""

    stage: float
    part: int = 0


BLOCKWISE_PART, LOOP_PART, SUM_PART = range(3)
GATHERING, RECEIVING, END = Moment(-2), Moment(-1), Moment(float("inf"))
"""Before the first stage, a kernel adds up messages (GATHERING) and decodes whole fields (RECEIVING)."""


class ScratchArray(NamedTuple):
    """An array with an item for each element of a block. It is needed from `first` to `last`."""

    type: str
    name: str
    first: Moment = GATHERING
    last: Moment = END


def written_at(nest: LoopNest, number: int) -> Moment:
    """Return when a value is written to scratch."""
    value = nest.section.values[number]
    return Moment(value.stage, BLOCKWISE_PART if value.op in BLOCKWISE else LOOP_PART)


def last_use(nest: LoopNest, numbers: Sequence[int]) -> Moment:
    """Return when one of the values `numbers` is used for the last time."""
    return max((moment for moment, used in _uses(nest) if used in numbers), default=RECEIVING)


def _uses(nest: LoopNest) -> Iterator[tuple[Moment, int]]:
    section = nest.section
    for stage in range(section.stages):
        for number in nest.blockwise(stage):
            yield from ((Moment(stage, BLOCKWISE_PART), n) for n in (number, *section.values[number].arguments))
        for loop in nest.loops(stage):
            if loop.ordered:
                yield from ((Moment(stage, SUM_PART), section.summand(number)) for number in loop.reductions)
            else:
                yield from ((Moment(stage, LOOP_PART), number) for number in loop.values)


def share_memory(arrays: Sequence[ScratchArray]) -> list[list[ScratchArray]]:
    """Return groups of arrays, in which all arrays can have the same memory."""
    groups: list[list[ScratchArray]] = []
    for array in sorted(arrays, key=lambda each: each.first):
        free = next((group for group in groups if _can_follow(group[-1], array)), None)
        if free is None:
            groups.append([array])
        else:
            free.append(array)
    return groups


def _can_follow(earlier: ScratchArray, later: ScratchArray) -> bool:
    in_one_loop = earlier.last == later.first and later.first.part == LOOP_PART and earlier.first < later.first
    return earlier.type == later.type and (earlier.last < later.first or in_one_loop)
