"""The candidates of `relaxc tune SPEC`: the spec with other values for its params and for the knobs of its last
statement."""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

from relaxc.compiler.check.knobs import KNOBS
from relaxc.compiler.check.rewrite import CODECS, Edits, clause_of, rewritten, statements_of
from relaxc.compiler.syntax import formatter, tree
from relaxc.compiler.syntax.diagnostics import SpecError
from relaxc.compiler.syntax.parser import parse
from relaxc.compiler.syntax.source import Source
from relaxc.errors import UsageError
from relaxc.planner.search.candidates import Candidate, compiled
from relaxc.planner.search.measurements import DDP, source_of

QUANTITIES = ("gradients", "weights", "updates")
"""The statements that have the knobs in AXES."""
AXES = {"delay": ("0", "1"), "compress": CODECS}
"""The knobs that are varied, with values from the most exact to the most relaxed. A delay changes training more than a
codec does, so all variants without a delay come first."""
DEFAULTS = {("compress", "none"), ("delay", "0")}
"""Values that a statement has without the knob."""
MAX_VARIANTS = 512
"""A larger grid is taken for a mistake."""


@dataclass(frozen=True)
class Variants:
    """The result of `variants`."""

    candidates: tuple[Candidate, ...]
    refused: Mapping[str, str]
    """The error message of each variant that doesn't compile, by its name."""


def variants(source: Source, settings: Mapping[str, str], grid: Mapping[str, Sequence[str]], workers: int) -> Variants:
    """Compile the variants of a spec.

    Args:
        source: The user's spec, without `compress = auto`.
        settings: The values of its params.
        grid: Values to try for params and for knobs of the last statement. They replace the values in AXES.
        workers: The number of workers.

    Returns:
        `allreduce`, the user's spec and its variants, from the most exact to the most relaxed, without duplicates.

    Raises:
        SpecError: If the user's spec is wrong.
        UsageError: If a name in `grid` is neither a knob nor a param, or if there are too many variants.
    """
    own, file = compiled("as written", source, settings, workers), parse(source)
    params = {item.name for item in file.items if isinstance(item, tree.Param)}
    statements = statements_of(file)
    last = max((n for n, statement in enumerate(statements) if statement.quantity in QUANTITIES), default=None)
    axes = _axes(None if last is None else statements[last], params, grid)
    found, refused = [compiled(DDP, source_of(DDP), {}, workers)], {}
    for combination in itertools.product(*axes.values()) if axes else ():
        values = dict(zip(axes, combination, strict=True))
        name = ", ".join(f"{key} = {value}" for key, value in values.items())
        knobs = {key: value for key, value in values.items() if key not in params}
        try:
            text = source if last is None else rewritten(file, _edits(statements, last, knobs))
            found.append(compiled(name, text, {**settings, **{p: values[p] for p in params & set(values)}}, workers))
        except SpecError as error:
            refused[name] = error.diagnostics[0].message
    if all(each.program_key != own.program_key for each in found):
        found.insert(1, own)
    distinct: dict[bytes, Candidate] = {}
    for each in found:
        distinct.setdefault(each.program_key, each)
    distinct[own.program_key] = replace(own, name=distinct[own.program_key].name, own=True)
    return Variants(tuple(distinct.values()), refused)


def _axes(
    statement: tree.Relax | None, params: set[str], grid: Mapping[str, Sequence[str]]
) -> dict[str, Sequence[str]]:
    """Return the values of each varied name. A knob whose value is a param varies only with this param."""
    axes: dict[str, Sequence[str]] = {}
    knobs: Sequence[str] = ()
    if statement is not None and statement.quantity is not None:
        knobs = tuple(KNOBS[statement.quantity].parameters)
        for knob, values in AXES.items():
            if (written := _written(statement, knob)) not in params:
                axes[knob] = values if written is None else (*values, written)
    if unknown := [name for name in grid if name not in params and name not in knobs]:
        known = ", ".join(sorted({*params, *knobs}))
        raise UsageError(f"--grid {unknown[0]}: the spec has no such param or knob (it has {known or 'none'})")
    axes = {name: tuple(dict.fromkeys(values)) for name, values in {**axes, **grid}.items()}
    if (count := math.prod(map(len, axes.values()))) > MAX_VARIANTS:
        raise UsageError(f"a grid of {count} variants; give shorter lists, so that there are at most {MAX_VARIANTS}")
    return axes


def _written(statement: tree.Relax, knob: str) -> str | None:
    clause = clause_of(statement, knob)
    return None if clause is None else formatter.expression(clause.value)


def _edits(statements: Sequence[tree.Relax], last: int, knobs: Mapping[str, str]) -> Edits:
    """Set `knobs` in the statement `last`, and its new delay in all statements with the same quantity and delay.

    A synchronous exchange beside delayed ones would wait for them on the link, and the delay would hide nothing.
    """
    clauses = {knob: None if (knob, value) in DEFAULTS else value for knob, value in knobs.items()}
    if knobs.get("compress") == "none":
        clauses["feedback"] = None  # it needs a codec
    if knobs.get("delay") == "0":
        clauses["compensate"] = None  # it needs a delay
    kinds = [(statement.quantity, _written(statement, "delay")) for statement in statements]
    delay = {knob: value for knob, value in clauses.items() if knob in ("delay", "compensate")}
    return {**{n: delay for n, kind in enumerate(kinds) if kind == kinds[last]}, last: clauses}


def parse_grid(options: Sequence[str]) -> dict[str, tuple[str, ...]]:
    """Parse options `--grid NAME=V1,V2`. A comma in parentheses belongs to the value.

    Raises UsageError for an option without values.
    """
    grid = {}
    for option in options:
        name, equals, values = option.partition("=")
        split = tuple(_split_at_commas(values))
        if not equals or not name.strip() or not split:
            raise UsageError(f"--grid takes NAME=VALUE,VALUE, such as --grid width=4bit,8bit, but got {option!r}")
        grid[name.strip()] = split
    return grid


def _split_at_commas(values: str) -> Iterator[str]:
    depth, part = 0, ""
    for letter in values + ",":
        if letter == "," and depth == 0:
            if part.strip():
                yield part.strip()
            part = ""
            continue
        depth += (letter == "(") - (letter == ")")
        part += letter
