"""A step of `late_updates` makes the calls that ARCHITECTURE.md lists, in the order of its table."""

from __future__ import annotations

import json
import re
import subprocess
import sys
from pathlib import Path
from types import FrameType

import pytest
from waiting import HANG

import relaxc

ROOT = Path(__file__).resolve().parents[3]
SCALE = 256
"""A small model, which has as many tensors and buckets as GPT-2."""
WARM_UP, PERIOD, ROUNDS = 24, 2, 6
"""The checks of the first 20 steps don't count."""

Call = tuple[str, str]
"""The file of a function, and its qualified name."""


def calls_of_a_round() -> list[list[Call]]:
    """Return the calls of each step of an ordinary round. Some rounds have further calls, for occasional checks."""
    from benchmarks.steps.timing import Method, make_step
    from benchmarks.support.accelerator import gpt2

    step = make_step(Method("late_updates"), gpt2(SCALE, seconds=0), SCALE)
    steps: list[list[Call]] = []

    def note(frame: FrameType, event: str, _argument: object) -> None:
        code = frame.f_code
        if event == "call" and code.co_filename.startswith(relaxc.__path__[0]):
            steps[-1].append((code.co_filename, code.co_qualname))

    for _ in range(WARM_UP):
        step()
    sys.setprofile(note)
    for _ in range(ROUNDS * PERIOD):
        steps.append([])
        step()
    sys.setprofile(None)
    rounds = [steps[first : first + PERIOD] for first in range(0, len(steps), PERIOD)]
    return min(rounds, key=lambda each: sum(map(len, each)))


@pytest.fixture(scope="module")
def steps() -> list[list[Call]]:
    """The workers are new processes, since the models and imports of earlier tests would add calls."""
    paths = [str(ROOT), str(ROOT / "tests" / "support"), str(Path(__file__).parent)]
    program = f"import sys; sys.path[:0] = {paths}; import test_order_of_calls; test_order_of_calls.main()"
    done = subprocess.run([sys.executable, "-c", program], stdout=subprocess.PIPE, timeout=HANG, check=True)
    return json.loads(done.stdout)


def test_a_step_makes_the_calls_of_the_architecture_page_in_their_order(steps: list[list[Call]]) -> None:
    rows = re.findall(r"\| `(\w+\.\w+)` \| `(relaxc/[\w/.]+)` \|", (ROOT / "ARCHITECTURE.md").read_text())
    assert len(rows) > 10
    for calls in steps:
        remaining = iter(calls)
        for method, path in rows:
            assert any(name == method and file.endswith(path) for file, name in remaining), (method, path)


def main() -> None:
    from benchmarks.steps.timing import Method, prepare
    from benchmarks.support.workers import on_workers

    prepare({"": Method("late_updates")}, SCALE)
    print(json.dumps(on_workers(calls_of_a_round, 2)))
