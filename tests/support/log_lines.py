"""Collects the warnings of the logger `relaxc`."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager

from relaxc.log import advise


@contextmanager
def warned(expected: str | None = None) -> Iterator[list[str]]:
    """Collect the warnings of the block, including advice that an earlier test has got in this process.

    With `expected`, exactly one warning must contain this text.
    """
    lines: list[str] = []
    handler = logging.Handler(logging.WARNING)
    handler.emit = lambda record: lines.append(record.getMessage())  # type: ignore[method-assign]
    advise.cache_clear()
    logging.getLogger("relaxc").addHandler(handler)
    try:
        yield lines
    finally:
        logging.getLogger("relaxc").removeHandler(handler)
    assert expected is None or sum(expected in line for line in lines) == 1, lines
