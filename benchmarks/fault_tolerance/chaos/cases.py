"""Trains each case with each kind of fault. It needs nft, and the right to make namespaces.

To look for a bug, run a case with other faults or another seed. That keeps no result:

    python -m benchmarks.fault_tolerance.chaos.cases gossip --faults kill hang --seed 1
"""

import argparse
import os
import shutil
import sys
import tempfile
from collections.abc import Sequence
from functools import partial
from pathlib import Path

os.environ["OMP_NUM_THREADS"] = "1"  # before torch is imported

import relaxc
from benchmarks.fault_tolerance.chaos import faults
from benchmarks.fault_tolerance.chaos.task import CASES
from benchmarks.fault_tolerance.chaos.trial import run_trial
from benchmarks.support.results import Results, Row
from relaxc.build.runtime_library import build_runtime

RESULTS = Results.beside(__file__)
SECONDS_PER_FAULT = 5


def run_case(name: str, kinds: Sequence[faults.Kind] = (), seed: int = 0) -> Row:
    """Run one case. The logs of its workers are kept if there is a violation."""
    case = CASES[name]
    build_runtime()
    for spec in (case.spec, "bytegrad"):  # no worker should wait for a compiler
        relaxc.compile(spec)
    count = len(kinds) or len(faults.kinds_for(case)) + 1
    folder = Path(tempfile.mkdtemp(prefix=f"chaos-{name}-"))
    print(f"--- {name}: the logs are in {folder}", flush=True)
    result = run_trial(case, folder, seconds=SECONDS_PER_FAULT * count, count=count, kinds=kinds, seed=seed)
    if not result.violations:
        shutil.rmtree(folder)
    return vars(result)


def measure() -> None:
    for name, case in CASES.items():
        RESULTS.measure(partial(run_case, name), case.spec, case=name)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("case", choices=CASES)
    parser.add_argument("--faults", nargs="+", default=[], metavar="KIND", help="functions of faults.py; default: all")
    parser.add_argument("--seed", type=int, default=0)
    arguments = parser.parse_args()
    chosen = [getattr(faults, kind) for kind in arguments.faults]
    sys.exit("\n".join(run_case(arguments.case, kinds=chosen, seed=arguments.seed)["violations"]) or 0)
