"""Times the commands that a user runs after each edit of a spec."""

import os
import shutil
import subprocess
import sys
import tempfile
from functools import partial
from pathlib import Path

from benchmarks.support.results import Results, Row
from benchmarks.support.timing import in_turns
from relaxc.base.resources import folder

RESULTS = Results.beside(__file__)
ROUNDS, COLD_ROUNDS = 5, 3
SPEC = folder("specs") / "four_bits.relax"


def command_seconds() -> Row:
    with tempfile.TemporaryDirectory() as temporary:
        cache, plan = Path(temporary, "cache"), Path(temporary, "plan")
        environment = {**os.environ, "RELAXC_CACHE": str(cache), "PYTHONDONTWRITEBYTECODE": ""}

        def run(*command: object) -> None:
            subprocess.run(list(map(str, command)), env=environment, stdout=subprocess.DEVNULL, check=True)

        def compile_without_cache() -> None:
            for kind in ("plans", "kernels"):
                shutil.rmtree(cache / kind, ignore_errors=True)
            warm["compile"]()

        warm = {
            "check": partial(run, sys.executable, "-m", "relaxc", "check", SPEC),
            "compile": partial(run, sys.executable, "-m", "relaxc", "compile", SPEC, "-o", plan),
        }
        return in_turns(warm, ROUNDS) | in_turns({"compile_without_cache": compile_without_cache}, COLD_ROUNDS)


def measure() -> None:
    RESULTS.measure(command_seconds, spec=SPEC.stem)
