"""Times relaxc's kernels on this host's GPUs, and fine-tunes a model with DDP and under `relaxc run`.

The result is one Markdown page. A part that fails is reported there, and the other parts still run. The exit status is
then 1. The check is planned to take 10 to 15 minutes, or about an hour with --long.
"""

import argparse
import os
import sys
from collections.abc import Collection
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory

from benchmarks.gpu.check.check import GROUPS, PAGE, Check
from benchmarks.gpu.check.cluster import Cluster
from benchmarks.gpu.check.facts import output_of
from benchmarks.gpu.check.findings import Findings, Verdict
from benchmarks.gpu.check.workload import LONG, QUICK, ROOT, Workload
from relaxc.errors import RelaxError
from relaxc.tools.hosts.hosts import Link

ON_MOCK_GPU = "CUDA finds no GPU (see `nvidia-smi`), so this is a rehearsal with a tiny model on a mock GPU"


def parse_arguments(words: list[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser("python -m benchmarks.gpu.check", description=__doc__)
    parser.add_argument("--long", action="store_true", help="run all parts, and train longer (`make gpu-check`)")
    parser.add_argument("--first", metavar="ADDRESS", help="with two hosts: the IP address of the first host")
    parser.add_argument("--port", type=int, default=29500, help="with --first: the first of two ports to meet at")
    parser.add_argument("--only", nargs="+", choices=GROUPS, help="run only these parts")
    parser.add_argument("--model", help=f"a model on the Hugging Face Hub, or its folder (default: {QUICK.model})")
    parser.add_argument("--network", help=f"emulate this link (default: none, or {LONG.network} with --long)")
    parser.add_argument(
        "--seconds",
        type=float,
        help=f"the duration of each fine-tuning (default: {QUICK.seconds}, or {LONG.seconds} with --long)",
    )
    parser.add_argument("--output", type=Path, default=ROOT / "build" / "gpu-check", help="the folder for the results")
    arguments = parser.parse_args(words)
    try:
        if arguments.network:
            Link.parse(arguments.network)
    except RelaxError as error:
        parser.error(error.message)
    if arguments.seconds is not None and arguments.seconds <= 0:
        parser.error("--seconds must be positive")
    if arguments.output.is_file():
        parser.error(f"--output needs a folder, but {arguments.output} is a file")
    return arguments


def groups_of(arguments: argparse.Namespace) -> Collection[str]:
    quick = ("kernels", "own-links" if arguments.first else "sockets")
    return arguments.only or (GROUPS if arguments.long else quick)


def workload_of(arguments: argparse.Namespace, is_mock_gpu: bool) -> Workload:
    workload = LONG if arguments.long else QUICK
    given = {name: value for name in ("model", "network", "seconds") if (value := getattr(arguments, name))}
    return replace(workload.for_mock_gpu() if is_mock_gpu else workload, **given)


def main(words: list[str]) -> int:
    arguments = parse_arguments(words)
    if is_mock_gpu := os.environ.get("TEST_GPU") == "mock":  # tests/gpu/run.py sets the variable
        print(ON_MOCK_GPU)
        os.environ.setdefault("MOCK_GPU_DEVICES", "2")
    groups, workload = groups_of(arguments), workload_of(arguments, is_mock_gpu)
    arguments.output.mkdir(parents=True, exist_ok=True)
    cluster = Cluster(Findings(is_mock_gpu))

    def connect(_log: Path) -> str:
        commit, parts = output_of("git", "rev-parse", "HEAD")[:8], " ".join(sorted(groups))
        options = f"{'--long ' if arguments.long else ''}--only {parts} --seconds {workload.seconds:g}"
        cluster.connect(arguments.first, arguments.port, f"commit {commit}, {options}")
        return f"this is host {cluster.rank + 1} of {cluster.count}"

    with TemporaryDirectory(prefix="gpu-check-") as scratch:
        check = Check(cluster, workload, arguments.output.absolute(), Path(scratch))
        print(f"the page and the logs are in {check.folder}", flush=True)
        check.keep_earlier_page()
        try:
            if arguments.first:
                check.part("connection to the other host", connect)
            check.run(groups)
        except KeyboardInterrupt:
            check.write_page(is_complete=False)
            print(f"\ninterrupted; the results so far are in {check.folder / PAGE}")
            return 130
    cluster.close()
    print(f"the page is {check.folder / PAGE}")
    return int(any(outcome.verdict is Verdict.FAILED for each in cluster.findings for outcome in each.outcomes))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
