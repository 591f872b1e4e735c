"""Collects the lines of the logger `relaxc`."""

import logging
from collections.abc import Iterator
from contextlib import contextmanager

from relaxc.base.log import warn_once


@contextmanager
def logged() -> Iterator[list[str]]:
    """Collect the lines of the block from the level INFO on."""
    lines: list[str] = []
    logger, handler = logging.getLogger("relaxc"), logging.Handler()
    handler.emit = lambda record: lines.append(record.getMessage())  # type: ignore[method-assign]
    level = logger.level
    logger.setLevel(logging.INFO)
    logger.addHandler(handler)
    try:
        yield lines
    finally:
        logger.removeHandler(handler)
        logger.setLevel(level)


@contextmanager
def warned(expected: str | None = None) -> Iterator[list[str]]:
    """Collect the warnings of the block, including advice that an earlier test has got in this process.

    With `expected`, exactly one warning must contain this text.
    """
    lines: list[str] = []
    handler = logging.Handler(logging.WARNING)
    handler.emit = lambda record: lines.append(record.getMessage())  # type: ignore[method-assign]
    warn_once.cache_clear()
    logging.getLogger("relaxc").addHandler(handler)
    try:
        yield lines
    finally:
        logging.getLogger("relaxc").removeHandler(handler)
    assert expected is None or sum(expected in line for line in lines) == 1, lines
