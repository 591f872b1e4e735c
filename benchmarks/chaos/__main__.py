"""Trains with faults of all kinds at random moments. It needs nft, and the right to make network namespaces.

Without arguments each case gets each kind of fault once. `--hour` runs a case for an hour with 101 faults, beside
three runs without faults. Results are kept in results.json, and a case that has a result there is not run again.
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import statistics
import sys
import tempfile
from pathlib import Path

os.environ["OMP_NUM_THREADS"] = "1"  # before torch is imported

from filelock import FileLock

import relaxc
from benchmarks.chaos import faults, invariants
from benchmarks.chaos.task import CASES
from benchmarks.chaos.trial import Result, run_trial
from relaxc.build.runtime_library import build_runtime

RESULTS = Path(__file__).with_name("results.json")
SECONDS_PER_FAULT = 5
LEAST_SHARE_OF_STEPS = 0.95


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.chaos", description=__doc__)
    parser.add_argument("cases", nargs="*", metavar="CASE", help=f"some of {', '.join(CASES)}; default: all")
    parser.add_argument(
        "--hour", action="store_true", help="the long run; its default cases are `compressed` and `diloco`"
    )
    parser.add_argument("--faults", nargs="+", default=[], metavar="KIND", help="only these kinds; keeps no result")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--again", action="store_true", help="replace the results that exist")
    return parser.parse_args()


def measure(name: str, arguments: argparse.Namespace) -> Result:
    """Run one case. The logs of its workers are kept if there is a violation."""
    case, kinds = CASES[name], [getattr(faults, kind) for kind in arguments.faults]
    for spec in (case.spec, "bytegrad"):  # no worker should wait for a compiler
        relaxc.compile(spec)
    count = len(kinds) or len(faults.kinds_for(case)) + 1
    seconds, count, controls = (3600, 101, 3) if arguments.hour else (SECONDS_PER_FAULT * count, count, 0)
    folder = Path(tempfile.mkdtemp(prefix=f"chaos-{name}-"))
    print(f"--- {name}: the logs are in {folder}", flush=True)
    result = run_trial(case, folder, seconds=seconds, count=count, kinds=kinds, controls=controls, seed=arguments.seed)
    if not result.violations:
        shutil.rmtree(folder)
    return result


def misses(result: Result) -> list[str]:
    """Return the targets that a result misses. Growth, steps and loss count only in a run with controls."""
    found = list(result.violations)
    (iterations, *quiet_iterations), (loss, *quiet_losses) = result.iterations, result.losses
    if not quiet_iterations:
        return found
    for name, (before, after) in result.growth.items():
        if after > before + invariants.ALLOWED_GROWTH[name]:
            found.append(f"the {name} grew from {before:g} to {after:g}")
    if (share := iterations / statistics.mean(quiet_iterations)) < LEAST_SHARE_OF_STEPS:
        found.append(f"the run made {share:.3f} of the steps of a run without faults")
    if loss > statistics.mean(quiet_losses) + 2 * statistics.stdev(quiet_losses):
        found.append(f"the loss {loss:.4f} is more than two standard deviations above the mean of {quiet_losses}")
    return found


def show(title: str, result: Result) -> None:
    count = sum(map(len, result.pauses.values()))
    print(f"{title}: {count} faults and {result.views} views in {result.seconds} s")
    for kind, pauses in sorted(result.pauses.items()):
        median = statistics.median(pauses)
        print(f"  {kind:20} {len(pauses):3} times, median pause {median:4.1f} s, {max(pauses):4.1f} s at most")
    print(f"  iterations {result.iterations}, held-out losses {[round(loss, 5) for loss in result.losses]}")
    print("  " + ", ".join(f"{name} {before:.0f} to {after:.0f}" for name, (before, after) in result.growth.items()))
    for text in misses(result):
        print(f"  MISSED: {text}")


def read_results() -> dict[str, dict]:
    return json.loads(RESULTS.read_text()) if RESULTS.exists() else {}


def keep(title: str, result: Result) -> None:
    with FileLock(Path(tempfile.gettempdir()) / "relaxc-chaos.lock"):  # several cases may run at the same time
        results = read_results() | {title: vars(result)}
        lines = [f"{json.dumps(name)}: {json.dumps(results[name])}" for name in sorted(results)]
        RESULTS.write_text("{\n" + ",\n".join(lines) + "\n}\n")


def main() -> int:
    arguments, missed = parse_arguments(), False
    build_runtime()
    for name in arguments.cases or (["compressed", "diloco"] if arguments.hour else CASES):
        title = f"{name}, one hour" if arguments.hour else name
        known = None if arguments.again or arguments.faults else read_results().get(title)
        result = Result(**known) if known else measure(name, arguments)
        if not known and not arguments.faults:
            keep(title, result)
        show(title, result)
        missed |= bool(misses(result))
    return int(missed)


if __name__ == "__main__":
    sys.exit(main())
