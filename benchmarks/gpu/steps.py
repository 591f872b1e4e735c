"""Counts the calls of a step for models of full size, and estimates the step's time on clusters of GPUs.

It needs the mock GPU and the mock NCCL. The recordings stay in build/gpu-recordings, so they can be replayed again.
"""

import argparse
import math
import os
from fnmatch import fnmatch
from functools import partial
from pathlib import Path

from benchmarks.gpu.cases import CASES, METHODS, Case, clusters_of
from benchmarks.gpu.recording import Recording
from benchmarks.gpu.replay.counts import count
from benchmarks.gpu.replay.rates import Cluster
from benchmarks.gpu.replay.timeline import estimate
from benchmarks.support.results import Results, Row

RESULTS = Results.beside(__file__)
RECORDINGS = Path(__file__).parents[2] / "build" / "gpu-recordings"


def estimated_ms(recording: Recording, cluster: Cluster) -> Row:
    seconds = estimate(recording, cluster)._asdict() | {
        "step_with_synchronize": estimate(recording, cluster, synchronizes=True).step,
        "step_with_free_link": estimate(recording, cluster._replace(gbit=math.inf, latency=0)).step,
    }
    return {name: round(1e3 * value, 1) for name, value in seconds.items()}


def replayed(case: Case) -> Row:
    """Return the counts of the saved recording of a case, and its estimates for each cluster."""
    recording = Recording.load(RECORDINGS / f"{case.name}.gz")
    counts = count(recording)
    clusters = clusters_of(case, uses_gloo=counts.gloo_bytes > 0)
    return {
        **case._asdict(),
        **{name: round(value) for name, value in vars(counts).items()},
        "estimated_ms": [{"cluster": cluster.name, **estimated_ms(recording, cluster)} for cluster in clusters],
    }


def recorded(case: Case) -> Row:
    from benchmarks.gpu.record.training import record  # A replay needs no torch.

    if os.environ.get("TEST_GPU") != "mock" or os.environ["TEST_NCCL"] != "mock":
        raise SystemExit(f"{case.name} can be recorded only on the mock GPU: run `make bench-gpu`")
    os.environ["MOCK_GPU_DEVICES"] = str(max(c.hosts * c.gpus for c in CASES))  # The fork server reads it once.
    record(case).save(RECORDINGS / f"{case.name}.gz")
    return replayed(case)


def measure(cases: list[Case] = CASES) -> None:
    for case in cases:
        RESULTS.measure(partial(recorded, case), *METHODS[case.method].specs, case=case.name)


def main() -> None:
    from benchmarks.publish import publish  # Each rank imports this module, and doesn't need matplotlib.

    parser = argparse.ArgumentParser(prog="python -m benchmarks.gpu.steps", description=__doc__)
    parser.add_argument("patterns", nargs="*", default=["*"], help="selects cases, as in 'llama1b.2x2.late_*'")
    again = parser.add_mutually_exclusive_group()
    again.add_argument("--again", action="store_true", help="delete the results of the cases, and record them again")
    again.add_argument("--replay", action="store_true", help="only replay the saved recordings, as for new rates")
    arguments = parser.parse_args()
    cases = {case.name: case for case in CASES if any(fnmatch(case.name, each) for each in arguments.patterns)}
    if not cases:
        parser.error(f"no case matches. The cases are {', '.join(case.name for case in CASES)}")
    if arguments.again:
        RESULTS.forget(lambda row: row["case"] in cases)
    if arguments.replay:
        rows = RESULTS.rows()
        RESULTS.replace([row | replayed(cases[row["case"]]) if row["case"] in cases else row for row in rows])
    else:
        measure(list(cases.values()))
    publish("gpu")


if __name__ == "__main__":
    main()
