"""A script with its settings, and its result."""

import json
import math
from dataclasses import asdict, dataclass, replace
from typing import NamedTuple

import numpy as np

EXACT, COMPRESSED = "allreduce", "two_bits"


@dataclass(frozen=True)
class Script:
    """A script, and how to run it. Each line is a statement that uses the names of prelude.py."""

    kind: str
    layout: tuple[int, ...]
    lines: tuple[str, ...]
    spec: str = EXACT
    switches: tuple[int, ...] | None = None
    """The exchanges after which automatic mode toggles between torch and `spec`. If None, `spec` is a named spec."""
    uses_two_hosts: bool = False
    """Whether the ranks are on two hosts."""

    @property
    def ranks(self) -> int:
        return math.prod(self.layout)

    def __str__(self) -> str:
        settings = {name: value for name, value in asdict(self).items() if name != "lines"}
        return "\n".join([f"# {json.dumps(settings)}", *self.lines, ""])

    @classmethod
    def parse(cls, text: str) -> Script:
        first, *lines = text.splitlines()
        settings = json.loads(first.removeprefix("#"))
        return cls(lines=tuple(lines), **{n: tuple(v) if isinstance(v, list) else v for n, v in settings.items()})

    def without(self, first: int, count: int = 1) -> Script:
        return replace(self, lines=self.lines[:first] + self.lines[first + count :])

    def shortened_variants(self) -> list[Script]:
        """Return the script without some of its lines. The last pass and the last step stay."""
        return [self.without(n, count) for count in (4, 2, 1) for n in reversed(range(len(self.lines) - count - 1))]


class Outcome(NamedTuple):
    """The result of a script on one rank. After an exception, `line` is the index of the line that has raised it."""

    weights: np.ndarray | None = None
    line: int | None = None
    code: str = ""
    error: str = ""
    exchanges: int = 0
    """The exchanges that a plan has made."""
    log: tuple[str, ...] = ()
