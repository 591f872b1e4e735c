"""The loops of a kernel over a block of elements, the same for every target.

A stage may need values per element that an earlier stage has computed. Each of these is either computed again or kept
in scratch memory. `choose_scratch` decides this by the costs of the target; `LoopNest` gives the resulting loops.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass

from relaxc.compiler.codegen.kernel_ir import BLOCKWISE, REDUCTIONS, Section, Store


@dataclass(frozen=True)
class Loop:
    """One loop over the elements of a block. Numbers are indices of values."""

    ordered: bool
    """Whether it computes sums, in the order of protocol/message_layout.py. All other reductions, stores and writes to
    scratch are in a loop of any order."""
    values: list[int]
    """Computed or loaded for each element, in this order."""
    reductions: list[int]
    stores: list[Store]
    scratch: list[int]
    """Values that it writes to scratch."""
    last: bool = False
    """Whether this is the last of several loops, which stores the operands."""


@dataclass(frozen=True)
class LoopNest:
    section: Section
    scratch: frozenset[int]

    def scalars(self, stage: int) -> list[int]:
        """The values per block that a stage computes before its loops."""
        values = enumerate(self.section.values)
        return [i for i, v in values if v.stage == stage and not v.per_element and v.op not in REDUCTIONS]

    def blockwise(self, stage: int) -> list[int]:
        """The operations on whole blocks, which a stage runs first. Their arguments and results are in scratch."""
        return [i for i, v in enumerate(self.section.values) if v.stage == stage and v.op in BLOCKWISE]

    def scalar_stores(self, stage: int) -> list[Store]:
        return [s for s in self.section.stores if s.stage == stage and not s.per_element]

    def loops(self, stage: int, excluded: Collection[Store] = ()) -> Iterator[Loop]:
        """The loops of a stage, without the stores in `excluded`."""
        values = self.section.values
        reductions = [i for i, v in enumerate(values) if v.stage == stage + 1 and v.op in REDUCTIONS]
        sums = [r for r in reductions if values[r].op == "reduce_sum"]
        others = [r for r in reductions if values[r].op != "reduce_sum"]
        stores = [
            s
            for s in self.section.stores
            if s.stage == stage and s.per_element and s not in excluded and not is_blockwise(self.section, s)
        ]
        scratch = [k for k in sorted(self.scratch) if values[k].stage == stage and values[k].op not in BLOCKWISE]
        if others or stores or scratch:
            outputs = [values[r].arguments[0] for r in others] + [s.value for s in stores] + scratch
            last = stage > 0 and stage == self.section.stages - 1
            yield Loop(False, needed(self.section, outputs, stage, self.scratch), others, stores, scratch, last)
        if sums:
            outputs = [values[r].arguments[0] for r in sums]
            # This loop comes second, so it can read the next stage's scratch, which the first loop writes.
            yield Loop(True, needed(self.section, outputs, stage + 1, self.scratch), sums, [], [])

    def from_scratch(self, number: int, stage: int, ordered: bool) -> bool:
        """Whether a loop of `stage` loads the value from scratch."""
        value = self.section.values[number]
        return value.op in BLOCKWISE or (number in self.scratch and value.stage < stage + ordered)


def is_blockwise(section: Section, store: Store) -> bool:
    """Whether an operation on the whole block writes the field, so that no loop does."""
    return store.target == "field" and section.values[store.value].op == "top"


def needed(section: Section, outputs: list[int], stage: int, scratch: frozenset[int] = frozenset()) -> list[int]:
    """The values per element that a loop of `stage` computes or loads to get `outputs`, in order."""
    found: set[int] = set()
    pending = [n for n in outputs if section.values[n].per_element]
    while pending:
        number = pending.pop()
        if number in found:
            continue
        found.add(number)
        value = section.values[number]
        if value.op not in BLOCKWISE and not (number in scratch and value.stage < stage):
            pending += [a for a in value.arguments if section.values[a].per_element]
    return sorted(found)


@dataclass(frozen=True)
class Costs:
    """Costs of operations on a target, measured in additions. An operation that `named` lacks costs 1."""

    named: Mapping[str, int]
    limit: int
    """A value that costs more than this to compute again is kept in scratch."""


def choose_scratch(section: Section, costs: Costs, sums: bool = False) -> frozenset[int]:
    """Return the values that are kept in scratch. With `sums`, the arguments of sums always are."""
    scratch: set[int] = set()
    for number, value in enumerate(section.values):
        if value.op in BLOCKWISE:
            scratch |= {number, *value.arguments}
        elif sums and value.op == "reduce_sum":
            scratch |= {a for a in value.arguments if section.values[a].per_element}
    candidates = [n for stage in range(section.stages) for n in _shared_in(section, stage)]
    candidates += [n for stage in range(1, section.stages) for n in _carried_into(section, stage)]
    for number in candidates:
        if _cost(section, number, scratch, costs) > costs.limit:
            scratch.add(number)
    return frozenset(scratch)


def _shared_in(section: Section, stage: int) -> Iterator[int]:
    """The values that the first loop of a stage computes and the loop of its sums uses directly."""
    values = section.values
    reductions = [v for v in values if v.op in REDUCTIONS and v.stage == stage + 1]
    sums = [v.arguments[0] for v in reductions if v.op == "reduce_sum"]
    stores = [s.value for s in section.stores if s.per_element and s.stage == stage]
    others = [v.arguments[0] for v in reductions if v.op != "reduce_sum"] + stores
    computed = {n for n in needed(section, others, stage) if values[n].stage == stage}
    used = set(sums)
    for number in needed(section, sums, stage):
        if number not in computed:
            used |= set(values[number].arguments)
    yield from sorted(computed & used)


def _carried_into(section: Section, stage: int) -> Iterator[int]:
    """The values per element of earlier stages that a stage uses directly."""
    values = section.values
    outputs = [v.arguments[0] for v in values if v.op in REDUCTIONS and v.stage == stage + 1]
    outputs += [s.value for s in section.stores if s.per_element and s.stage == stage]
    used = set(outputs)
    for number in needed(section, outputs, stage):
        if values[number].stage == stage:
            used |= set(values[number].arguments)
    yield from sorted(n for n in used if values[n].per_element and values[n].stage < stage)


def _cost(section: Section, number: int, scratch: set[int], costs: Costs) -> int:
    """The cost of computing a value again from operands and scratch."""
    total, seen, pending = 0, set(), [number]
    while pending:
        current = pending.pop()
        value = section.values[current]
        if current in seen or current in scratch or not value.per_element:
            continue
        seen.add(current)
        total += costs.named.get(value.op, 1)
        pending += value.arguments
    return total
