"""Counts the calls and the bytes of a step for models of full size. It needs the mock GPU and the mock NCCL."""

import argparse
import os
from fnmatch import fnmatch
from functools import partial

from benchmarks.gpu.cases import CASES, METHODS, Case
from benchmarks.gpu.counts import count
from benchmarks.support.results import Results, Row

RESULTS = Results.beside(__file__)


def recorded(case: Case) -> Row:
    from benchmarks.gpu.record.training import record  # It needs tests/support, which only `make bench-gpu` adds.

    if os.environ.get("TEST_GPU") != "mock" or os.environ["TEST_NCCL"] != "mock":
        raise SystemExit(f"{case.name} can be recorded only on the mock GPU: run `make bench-gpu`")
    os.environ["MOCK_GPU_DEVICES"] = str(max(c.hosts * c.gpus for c in CASES))  # The fork server reads it once.
    return case._asdict() | {name: round(value) for name, value in vars(count(record(case))).items()}


def measure(cases: list[Case] = CASES) -> None:
    for case in cases:
        RESULTS.measure(partial(recorded, case), *METHODS[case.method].specs, case=case.name)


def main() -> None:
    from benchmarks.publish import publish  # Each rank imports this module, and doesn't need matplotlib.

    parser = argparse.ArgumentParser(prog="python -m benchmarks.gpu.steps", description=__doc__)
    parser.add_argument("patterns", nargs="*", default=["*"], help="selects cases, as in 'llama1b.2x2.late_*'")
    parser.add_argument("--again", action="store_true", help="delete the results of the cases, and record them again")
    arguments = parser.parse_args()
    cases = {case.name: case for case in CASES if any(fnmatch(case.name, each) for each in arguments.patterns)}
    if not cases:
        parser.error(f"no case matches. The cases are {', '.join(case.name for case in CASES)}")
    if arguments.again:
        RESULTS.forget(lambda row: row["case"] in cases)
    measure(list(cases.values()))
    publish("gpu")


if __name__ == "__main__":
    main()
