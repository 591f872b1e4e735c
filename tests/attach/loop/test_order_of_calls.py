"""A run makes the calls that the tables of ARCHITECTURE.md list, in their order."""

from __future__ import annotations

import re
import sys
from types import FrameType
from typing import Any

import loops
from autotuning import SLOW_LINK, train
from folders import ROOT
from pool import Pool
from simulated_link import simulated_link

import relaxc

PAGE = ROOT / "ARCHITECTURE.md"

Call = tuple[str, str]
"""The qualified name of a function, and its file."""


def calls_of_steps(model: Any, rank: int, steps: int) -> list[list[Call]]:
    """Train the model, and return the calls of relaxc's functions in each step."""
    optimizer = loops.sgd(model)
    calls: list[list[Call]] = []

    def note(frame: FrameType, event: str, _argument: object) -> None:
        code = frame.f_code
        if event == "call" and code.co_filename.startswith(relaxc.__path__[0]):
            calls[-1].append((code.co_qualname, code.co_filename))

    sys.setprofile(note)
    try:
        for step in range(steps):
            calls.append([])
            loops.step(model, optimizer, rank, step)
    finally:
        sys.setprofile(None)
    model.detach()
    return calls


def assert_follows_table(heading: str, calls: list[Call]) -> None:
    """Check the rows of Python functions in the table below `heading`."""
    section = PAGE.read_text().split(f"# {heading}\n")[1].split("\n#")[0]
    rows = re.findall(r"\| `(\w+\.\w+)` \| `(relaxc/[\w/.]+)` \|", section)
    assert len(rows) >= 3
    remaining = iter(calls)
    for method, path in rows:
        assert any(name == method and file.endswith(path) for name, file in remaining), (heading, method)


def calls_of_the_default(rank: int, _workers: int) -> list[list[Call]]:
    with simulated_link("ab", SLOW_LINK) as link:
        # The compiler is slow under a profiler, so an earlier run fills its caches.
        train(model := relaxc.DistributedDataParallel(loops.mlp()), loops.sgd(model), link, 8)
        model.detach()
    with simulated_link("ab", SLOW_LINK):
        return calls_of_steps(relaxc.DistributedDataParallel(loops.mlp()), rank, 24)


def test_the_default_makes_the_calls_of_the_architecture_page(pool: Pool) -> None:
    for steps in pool.run(calls_of_the_default, 2):
        assert_follows_table("The switch", [call for step in steps for call in step])
        assert_follows_table("One step of the default", steps[-1])
