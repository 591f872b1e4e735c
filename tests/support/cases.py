"""Selects test cases. `make test` runs a subset that cycles through each parameter's values, and --all runs all cases.

sampling.py draws the sample of all cases that `make test-all` runs.
"""

import itertools
import os
from collections.abc import Iterable, Sequence
from typing import Any

VARIABLE = "RELAXC_ALL_TESTS"
"""Set by pytest's option --all, before test modules are imported."""


def all_cases() -> bool:
    return os.environ.get(VARIABLE) == "1"


def pairs(rows: Iterable[Any], columns: Sequence[Any], each: int = 1) -> list[tuple[Any, ...]]:
    """Like `round_robin`, but under --all give each row all columns."""
    return round_robin(rows, columns, len(columns) if all_cases() else each)


def round_robin(rows: Iterable[Any], columns: Sequence[Any], each: int = 1) -> list[tuple[Any, ...]]:
    """Pair each row with `each` columns, cycling through them. --all adds no cases. A case is one flat tuple."""
    turns = itertools.cycle(columns)
    return [(*_values(row), *_values(next(turns))) for row in rows for _ in range(each)]


def _values(case: Any) -> tuple[Any, ...]:
    return case if isinstance(case, tuple) else (case,)


def one_in[T](n: int, cases: Iterable[T]) -> list[T]:
    """Every n-th case; all of them when all cases run.

    If values alternate in `cases` with a period that has a common factor with `n`, some of them are never chosen.
    """
    return list(cases)[:: 1 if all_cases() else n]


def some_of[T](cases: Iterable[T], *chosen: T) -> list[T]:
    """Return the cases that are among `chosen`, or all cases when all cases run."""
    return [case for case in cases if all_cases() or case in chosen]


def examples(count: int) -> int:
    """Return the number of Hypothesis examples: `count` with --all, and otherwise a fifth of it, but at least 10."""
    return count if all_cases() else max(10, count // 5)


def short_or_full(short: int, full: int) -> int:
    """Return the number of iterations, workers or samples of a test: `short`, or `full` when all cases run."""
    return full if all_cases() else short


def with_worker_counts(names: Iterable[str], fast: Iterable[str]) -> list[tuple[str, int]]:
    """Pair each name in `fast` with a number of workers. --all adds each of `names` with 1, 2 and one larger number."""
    cases = round_robin(fast, (3, 2, 2, 3, 2, 5, 3, 2, 4, 3, 2, 1))  # The cheaper numbers are more frequent.
    if all_cases():
        cases += [*itertools.product(names, (1, 2)), *round_robin(names, (3, 4, 5))]
    return list(dict.fromkeys(cases))
