"""The random choices that all parts of the generator share."""

import itertools
import random
import re
from collections.abc import Callable
from typing import Any

FEATURES = (
    "every", "after", "async", "phase", "staggered", "matrices", "reductions", "messages", "compression", "own codecs",
    "gossip", "grad", "optimizer", "round8", "functions",
)  # fmt: skip
LINEAR = ("(A + B)", "(A - B)", "(B - A)", "(0.5 * A)")
FUNCTIONS = (
    "(A * clamp(B, -1, 1))", "(A / (1 + abs(B)))", "(-A)", "abs(A)", "sign(A)", "sqrt(abs(A))", "min(A, B)", "max(B, A)",
    "where(B > 0.3, A, B)", "(A >= B)", "floor(A)", "round(A)", "mod(A, 0.75)", "wrap(A, 2)", "exp(-abs(A))",
    "log(1 + abs(A))", "logb(1 + abs(A))", "(1 * A)", "(0 * A)", "(A ^ 0)", "(clamp(A, -2, 2) ^ 2)", "(abs(A) ^ 0.5)",
    "(2 ^ floor(clamp(A, -3, 3)))", "(A > 0 and not B < 0)", "where(1, A, B)", "where(0, B, A)",
)  # fmt: skip
"""Elementwise expressions of A and B that keep finite values finite."""


class Draws(random.Random):
    """The random numbers of one case.

    A case uses a random subset of the language, since some faults need many statements of a few kinds (swarm testing,
    Groce et al. 2012).
    """

    def __init__(self, seed: int) -> None:
        super().__init__(seed)
        density = self.choice([0.15, 0.4, 0.7])
        self.features = {feature for feature in FEATURES if self.chance(density)}
        self.definitions: list[str] = []
        """The codecs and the algorithms that have been written."""
        self._numbers = itertools.count()

    def has(self, feature: str) -> bool:
        return feature in self.features

    def chance(self, probability: float) -> bool:
        return self.random() < probability

    def pick(self, *options: Any) -> Any:
        """Choose one of the options that aren't False. If it is a function, return its result."""
        choice = self.choice([option for option in options if option is not False])
        return choice() if callable(choice) else choice

    def new_name(self, prefix: str) -> str:
        return f"{prefix}{next(self._numbers)}"

    def constant(self) -> str:
        return self.pick("0.5", "0.25", "2", "1", "0", "0.1", "3", "(-1)", "0.9")

    def arithmetic(self, first: Callable[[], str], second: Callable[[], str]) -> str:
        """Return an elementwise expression that has the shape of `first()`."""
        form = self.choice(FUNCTIONS if self.has("functions") and self.chance(0.7) else LINEAR)
        return re.sub("[AB]", lambda found: first() if found[0] == "A" else second(), form)

    def define(self, kind: str, lines: list[str]) -> str:
        """Add a definition of the kind "codec" or "algorithm", and return its name."""
        name = self.new_name(kind[0])
        self.definitions += braced(f"{kind} {name}()", lines)
        return name


def braced(header: str, lines: list[str]) -> list[str]:
    return [f"{header} {{", *(f"  {line}" for line in lines), "}"]
