"""Makes a failing case small, by removing one part after another while the fault stays."""

import re
import time
from collections.abc import Callable, Iterator

from msgspec.structs import asdict, replace

from fuzzing.case import Case, Loop


def shrink[T](case: T, smaller: Callable[[T], list[T]], fails: Callable[[T], bool], seconds: float) -> T:
    """Search among the `smaller` cases for about `seconds`, and return the smallest case that still `fails`."""
    end, previous = time.monotonic() + seconds, None
    while case != previous:
        previous, position = case, 0
        while position < len(candidates := smaller(case)) and time.monotonic() < end:
            if fails(candidates[position]):
                case = candidates[position]
            else:
                position += 1
    return case


def smaller_cases(case: Case) -> list[Case]:
    cases = [Case(case.loop, "\n".join([*lines, ""])) for lines in _without_lines(case.spec.splitlines())]
    cases += [Case(loop, case.spec) for loop in _simpler_loops(case.loop)]
    cases += [Case(case.loop, spec) for spec in _simpler_expressions(case.spec)]
    return [each for each in dict.fromkeys(cases) if len(str(each)) < len(str(case))]


def _without_lines(lines: list[str]) -> Iterator[list[str]]:
    """Yield the lines without a statement, a block, the braces of a block, or a selector. Outer lines go first."""
    for number, line in sorted(enumerate(lines), key=lambda each: (each[1].startswith(" "), -each[0])):
        closing = " " * (len(line) - len(line.lstrip())) + "}"
        if line.endswith("{") and closing in lines[number:]:
            end = lines.index(closing, number)
            yield lines[:number] + lines[end + 1 :]
            yield lines[:number] + [inner[2:] for inner in lines[number + 1 : end]] + lines[end + 1 :]
        elif line != closing:
            if line.startswith("relax") and " for " in line:
                yield [*lines[:number], re.sub(r" for [^{]*", " ", line)]
            yield lines[:number] + lines[number + 1 :]


def _simpler_loops(loop: Loop) -> Iterator[Loop]:
    yield from (replace(loop, **{name: default}) for name, default in asdict(Loop()).items())
    for index in range(len(loop.parameters)):
        if others := loop.parameters[:index] + loop.parameters[index + 1 :]:
            yield replace(loop, parameters=others)


def _simpler_expressions(spec: str) -> Iterator[str]:
    """Yield the spec with one call or parenthesis replaced by a name or an operand, or without one clause or factor."""
    for opening in re.finditer(r"\w*\(", spec):
        operands, end = _operands(spec, opening.end())
        yield from (spec[: opening.start()] + part + spec[end:] for part in ("weight", "x", *operands))
    for found in re.finditer(r", (compress|feedback|delay|every) = \w+(\([^()]*\))?|0\.\d+ \* ", spec):
        yield spec[: found.start()] + spec[found.end() :]


def _operands(spec: str, start: int) -> tuple[list[str], int]:
    """Return the operands within the parenthesis whose content begins at `start`, and the position after it."""
    operands, depth = [], 0
    for mark in re.compile(r"[()]|, | [-+*/@<>=^]+ ").finditer(spec, start):
        if depth == 0 and mark[0] != "(":
            operands.append(spec[start : mark.start()])
            start = mark.end()
        depth += (mark[0] == "(") - (mark[0] == ")")
        if depth < 0:
            break
    return operands, start
