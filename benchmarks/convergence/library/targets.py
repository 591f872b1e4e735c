"""The efficiencies that the defaults and the recommended specs must reach. They are read from specs/efficiency.json."""

from collections.abc import Iterator, Sequence

from benchmarks.convergence.library.rows import row_of
from benchmarks.convergence.library.suite import DELAY, FOUR_BITS, LONG, SHORT_FORMS, UPDATES
from benchmarks.convergence.library.tasks import TASKS
from benchmarks.convergence.library.training import ALONE
from benchmarks.support.targets import Target
from relaxc.predict.efficiency import Measurement

FRONTIER = {"late_updates": (0.045, 0.90), "late_signs": (0.01, 0.75)}
"""The recommended specs, each with its largest fraction of DDP's bytes and its goal for the efficiency."""
CLEARLY_BETTER = 1.25
"""A plan is clearly better than one worker if its efficiency is this multiple."""


def targets(table: Sequence[Measurement]) -> Iterator[Target]:
    """Yield each target whose runs have been measured."""

    def at_least(goal: float, spec: str, of: str = "", **condition: object) -> Iterator[Target]:
        """With `of`, the goal is a multiple of the efficiency of that spec."""
        ours, other = row_of(spec, table, **condition), row_of(of, table, **condition)
        if ours and (other or not of):
            settings = "".join(f", {name} = {value}" for name, value in condition.items() if name != "task")
            name = f"`{spec}`: efficiency on `{ours.task}`{settings}" + (f", against `{of}`" if of else "")
            yield Target(name, goal * other.efficiency if other else goal, ours.efficiency)

    for spec in SHORT_FORMS:
        yield from at_least(1, spec, ALONE)
    yield from at_least(0.95, "four_bits")
    yield from at_least(0.85, DELAY)
    yield from at_least(1, UPDATES, "diloco", steps=LONG)
    for task in TASKS:
        for spec, goal in {FOUR_BITS: 0.97, DELAY: 0.75}.items():
            yield from at_least(goal, spec, task=task)
        yield from at_least(CLEARLY_BETTER, UPDATES, ALONE, task=task)
    for spec, (fraction, goal) in FRONTIER.items():
        yield Target(f"`{spec}`: percent of DDP's bytes", 100 * fraction, 100 * row_of(spec, table).bytes, at_most=True)
        yield from at_least(goal, spec)
