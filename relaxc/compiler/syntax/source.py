"""The text of a spec, and spans of it."""

from __future__ import annotations

from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path


@dataclass(frozen=True)
class Source:
    """The text of one `.relax` file. Diagnostics print its `name`."""

    name: str
    text: str

    @classmethod
    def read(cls, path: Path) -> Source:
        return cls(str(path), decode(path.read_bytes()))

    def position(self, offset: int) -> tuple[int, int]:
        """Line and column of a character offset, both counted from 1."""
        line = self.text.count("\n", 0, offset) + 1
        return line, offset - (self.text.rfind("\n", 0, offset) + 1) + 1

    def line(self, number: int) -> str:
        """The text of line `number`, counted from 1, without its line end; empty after the last line."""
        lines = _lines(self.text)
        return lines[number - 1].rstrip("\r") if number <= len(lines) else ""


@lru_cache(maxsize=4)
def _lines(text: str) -> list[str]:
    """Cached, because many diagnostics may show lines of the same large file."""
    return text.split("\n")


def decode(raw: bytes) -> str:
    """Decode UTF-8 and drop a byte order mark. Invalid bytes become U+FFFD, which the lexer reports."""
    return raw.decode("utf-8", errors="replace").removeprefix("\ufeff")


@dataclass(frozen=True)
class Span:
    """A half-open range of character offsets in a source."""

    source: Source
    start: int
    end: int

    @property
    def text(self) -> str:
        return self.source.text[self.start : self.end]

    @property
    def first_line(self) -> Span:
        """The part of the span on its first line."""
        stop = self.source.text.find("\n", self.start, self.end)
        return self if stop < 0 else Span(self.source, self.start, stop)
