"""Rematerialization: make every fused kernel of a schedule able to compute its outputs.

A kernel reads only memory. A value that an earlier kernel has computed is therefore read again, if memory still holds
it; or computed again from values that memory holds; or else an earlier kernel saves it (`saved.N`). For

    let old = weight
    step
    weight = mix(2 * weight - old, ring)

the user's optimizer overwrites `weight`, so a kernel before the step saves `old`. A value also has to be saved when a
state is stored while its old value is still needed. Where possible, the state is then stored later instead.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from relaxc.compiler.ir.paths import Transfer
from relaxc.compiler.passes.fusion import Entry, FusionGroup, ScheduleMark
from relaxc.compiler.passes.specialize import AFTER_BACKWARD, AFTER_STEP, StraightLine

SAVED = "saved "
"""Begins the operand of a value that is saved within the path. Its number is assigned later."""

Operands = dict[str, str]
"""For each value that is in memory, the operand to read: `weight`, `buffer.1`, ..."""


class AvailableValues:
    """The values that memory holds before each entry of a schedule."""

    def __init__(self, line: StraightLine, transfers: tuple[Transfer, ...], schedule: list[Entry]) -> None:
        self.line, self.transfers, self.schedule = line, transfers, schedule

    def operands(self, group: FusionGroup) -> Operands:
        """The values that the kernel of `group` can read."""
        return self.readable(group, self.before(self.schedule.index(group)))

    def before(self, position: int) -> Operands:
        """The values in memory before the entry at `position`."""
        memory: dict[str, str] = {}
        """The current value of weight, grad, states and tensors of the optimizer, once they have changed."""
        marks = {entry.kind for entry in self.schedule if isinstance(entry, ScheduleMark)}
        unavailable = {"grad"} if "exchanges_started" in marks else set[str]()
        operands: Operands = {}
        for entry in self.schedule[:position]:
            if isinstance(entry, FusionGroup):
                memory.update((t, v) for t, v in entry.stores if not t.startswith(("saved.", "buffer.")))
                operands.update((v, SAVED + v) for v in entry.saves)
            else:
                self.apply_mark(entry, memory, unavailable, operands)
        operands.update((value, name) for name, value in memory.items() if name not in unavailable)
        changed = unavailable | memory.keys()
        operands.update((n, n) for n in self.initial() if n not in changed and f"{n}{AFTER_STEP}" not in memory)
        awaited = {f"late.buffer.{e.number}" for e in self.schedule if isinstance(e, ScheduleMark) and e.delayed}
        delayed = (n for n in self.line.shapes if n.startswith(("late.saved.", "late.buffer.")) and n not in awaited)
        operands.update((n, n.removeprefix("late.")) for n in delayed)
        return operands

    def initial(self) -> Iterator[str]:
        """The values that memory holds when the iteration begins. Each has the name of its memory."""
        for name in self.line.shapes:
            plain = name not in self.line.defined and "@" not in name and "." not in name
            if plain or (name.startswith("optimizer.") and not name.endswith(AFTER_STEP)):
                yield name

    def apply_mark(self, mark: ScheduleMark, memory: dict[str, str], unavailable: set[str], operands: Operands) -> None:
        match mark.kind:
            case "exchanges_started":
                unavailable.discard("grad")  # the first stage runs before the forward pass
            case "optimizer_stepped":
                memory["weight"] = f"weight{AFTER_STEP}"
                for name in self.line.shapes:
                    if name.startswith("optimizer."):
                        memory[name.removesuffix(AFTER_STEP)] = f"{name.removesuffix(AFTER_STEP)}{AFTER_STEP}"
            case "backward_returned":
                memory["grad"] = f"grad{AFTER_BACKWARD}"
            case "deferred":
                unavailable.add("grad")  # the user may call zero_grad() before the deferred stage
            case "finish" if mark.delayed:
                operands[f"late.buffer.{mark.number}"] = f"buffer.{mark.number}"
            case "finish" if self.transfers[mark.number].receives_into == "buffer":
                operands[f"exchange.{mark.number}"] = f"buffer.{mark.number}"

    def readable(self, group: FusionGroup, operands: Operands) -> Operands:
        """Those of `operands` that `group` can read, and the messages that its kernel itself encodes or decodes.

        A buffer has one name for the value of this iteration and for that of an earlier one. The group can read only
        the one that it doesn't store or read otherwise.
        """
        targets = {t for t, _ in group.stores}
        readable = {
            value: operand
            for value, operand in operands.items()
            if not (value.startswith("late.") and operand in targets)
            and not (value.startswith("exchange.") and operand in group.delayed_operands)
        }
        if group.decodes is not None:
            readable[f"exchange.{group.decodes}"] = "arrived"
        if group.near is not None and group.near.startswith("buffer."):
            readable[group.near] = group.near
        if group.own_message is not None:
            readable[f"coded.{group.own_message}"] = "own_coded"
        if group.message is not None:
            readable[f"coded.{group.message}"] = "coded"
        return readable


def rematerialize(line: StraightLine, transfers: tuple[Transfer, ...], schedule: list[Entry]) -> list[Entry]:
    """Return the schedule with all values saved that later groups need.

    States are stored later as long as this reduces the number of saved values.
    """
    best = _with_saves(line, transfers, schedule)
    for _ in range(len(line.defined) + 1):
        candidates = _with_later_store(line, transfers, schedule, best)
        better = next((c for c in candidates if _count_saves(c[1]) < _count_saves(best)), None)
        if better is None:
            return best
        schedule, best = better
    return best


class Rematerializer:
    """Adds saves to `schedule`, in place."""

    def __init__(self, line: StraightLine, transfers: tuple[Transfer, ...], schedule: list[Entry]) -> None:
        self.line, self.schedule = line, schedule
        self.available = AvailableValues(line, transfers, schedule)

    def run(self) -> None:
        for group in [entry for entry in self.schedule if isinstance(entry, FusionGroup)]:
            for value in group.outputs():
                self.provide(group, value)

    def provide(self, group: FusionGroup, value: str) -> None:
        """Make `value` computable in `group`. If several operands are missing, saving `value` itself is cheaper."""
        missing = self.missing(group, value, self.available.operands(group))
        if not missing or self.save(group, missing[0] if len(missing) == 1 else value):
            return
        if len(missing) == 1:
            raise AssertionError(f"{missing[0]} is overwritten before it is used")
        for operand in sorted(self.line.values(self.line.defined.get(value) or self.line.norms[value])):
            self.provide(group, operand)

    def missing(self, group: FusionGroup, value: str, operands: Operands) -> list[str]:
        """The values that `value` is computed from and that `group` can neither read nor compute."""
        missing: set[str] = set()
        seen, pending = {value}, [value]
        while pending:
            name = pending.pop()
            if name in operands:
                continue
            e = self.line.defined.get(name) or (self.line.norms.get(name) if name in group.norms else None)
            if e is None:
                missing.add(name)
            else:
                new = self.line.values(e) - seen
                seen |= new
                pending += new
        return sorted(missing)

    def save(self, group: FusionGroup, value: str) -> bool:
        """Save `value` in the last group before `group` that can compute it, or in a new group. Return False if memory
        never holds all that `value` needs."""
        position = self.schedule.index(group)
        is_scalar = self.line.shapes[value] == "cell"
        for earlier in reversed(self.schedule[:position]):
            if not isinstance(earlier, FusionGroup):
                continue
            if value in earlier.norms:
                earlier.saves.append(value)
                self.provide(earlier, value)
                return True
            operands = self.available.operands(earlier)
            if earlier.computes_norm == is_scalar and not self.missing(earlier, value, operands):
                earlier.saves.append(value)
                return True
        for before in range(position, -1, -1):
            saving = FusionGroup(saves=[value], computes_norm=is_scalar)
            if not self.missing(saving, value, self.available.readable(saving, self.available.before(before))):
                self.schedule.insert(before, saving)
                return True
        return False


def _count_saves(schedule: list[Entry]) -> int:
    return sum(len(entry.saves) for entry in schedule if isinstance(entry, FusionGroup))


def _with_saves(line: StraightLine, transfers: tuple[Transfer, ...], schedule: list[Entry]) -> list[Entry]:
    copy = [_copy(entry) for entry in schedule]
    Rematerializer(line, transfers, copy).run()
    return [entry for entry in copy if not isinstance(entry, FusionGroup) or entry.has_effect]


def _copy(entry: Entry) -> Entry:
    if isinstance(entry, ScheduleMark):
        return entry
    return replace(entry, stores=list(entry.stores), saves=list(entry.saves), norms=list(entry.norms))


def _with_later_store(
    line: StraightLine, transfers: tuple[Transfer, ...], schedule: list[Entry], saved: list[Entry]
) -> Iterator[tuple[list[Entry], list[Entry]]]:
    """Store one state in a later group, for each state whose old value is saved in `saved`, and for each such group.

    Yield the changed schedule without saves, and with the saves that it needs.
    """
    saved_values = {v for e in saved if isinstance(e, FusionGroup) for v in e.saves}
    for position, entry in enumerate(schedule):
        for target, value in entry.stores if isinstance(entry, FusionGroup) else ():
            if target not in saved_values or target in ("weight", "grad"):
                continue
            for later in range(position + 1, len(schedule)):
                group = schedule[later]
                if isinstance(group, FusionGroup) and group.computes_norm == (line.shapes[value] == "cell"):
                    moved = _with_store_moved(schedule, position, later, (target, value))
                    yield moved, _with_saves(line, transfers, moved)


def _with_store_moved(schedule: list[Entry], source: int, destination: int, store: tuple[str, str]) -> list[Entry]:
    copy = [_copy(entry) for entry in schedule]
    old, new = copy[source], copy[destination]
    assert isinstance(old, FusionGroup) and isinstance(new, FusionGroup)
    old.stores.remove(store)
    new.stores.append(store)
    return copy
