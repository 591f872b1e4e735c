"""Tests relaxc on this machine's GPUs, times its kernels, and fine-tunes a model with DDP and under `relaxc run`.

The result is one Markdown page. A part that fails is reported there, and the other parts still run. With the default
options the check takes at most an hour, plus any waits for a second machine. Its exit status is 1 if a part has failed.
"""

import argparse
import os
import sys
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory

from benchmarks.gpu.check.check import GROUPS, PAGE, Check
from benchmarks.gpu.check.facts import output_of
from benchmarks.gpu.check.findings import Findings, Verdict
from benchmarks.gpu.check.machines import Machines
from benchmarks.gpu.check.workload import REAL, REHEARSAL, ROOT, SLOW_LINK_MBIT, Workload
from relaxc.errors import RelaxError
from relaxc.tools.hosts.hosts import Link

WITHOUT_GPU = "CUDA finds no GPU; see `nvidia-smi`. To try the check without a GPU: make gpu-check ARGS=--rehearse"


def parse_arguments(words: list[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser("make gpu-check ARGS=...", description=__doc__)
    parser.add_argument("--first", metavar="ADDRESS", help="with two machines: the IP address of the first machine")
    parser.add_argument("--port", type=int, default=29500, help="with --first: the first of two ports to meet at")
    parser.add_argument("--only", nargs="+", choices=GROUPS, default=GROUPS, help="run only these parts")
    parser.add_argument("--model", help=f"a model on the Hugging Face Hub, or its folder (default: {REAL.model})")
    parser.add_argument("--network", help=f"the emulated link (default: {REAL.network})")
    parser.add_argument(
        "--seconds",
        type=float,
        help=f"the duration of each fine-tuning (default: {REAL.seconds}). Runs on an emulated link that is slower "
        f"than {SLOW_LINK_MBIT} Mbit/s last longer",
    )
    parser.add_argument("--rehearse", action="store_true", help="use a tiny model and a few tests; needs no GPU")
    parser.add_argument("--output", type=Path, default=ROOT / "build" / "gpu-check", help="the folder for the results")
    arguments = parser.parse_args(words)
    try:
        Link.parse(arguments.network or REAL.network)
    except RelaxError as error:
        parser.error(error.message)
    if arguments.seconds is not None and arguments.seconds <= 0:
        parser.error("--seconds must be positive")
    if arguments.output.is_file():
        parser.error(f"--output needs a folder, but {arguments.output} is a file")
    return arguments


def workload_of(arguments: argparse.Namespace) -> Workload:
    base = REHEARSAL if arguments.rehearse else REAL
    network = arguments.network or base.network
    time_factor = 1 if arguments.rehearse else max(1, SLOW_LINK_MBIT / Link.parse(network).megabits)
    seconds, model = arguments.seconds or base.seconds, arguments.model or base.model
    return replace(base, model=model, network=network, seconds=seconds, emulated_time_factor=time_factor)


def main(words: list[str]) -> int:
    arguments = parse_arguments(words)
    is_stand_in = os.environ.get("TEST_GPU") == "stand-in"  # tests/gpu/run.py sets the variable
    if is_stand_in and not arguments.rehearse:
        sys.exit(WITHOUT_GPU)
    os.environ.setdefault("STAND_IN_DEVICES", "2")
    workload = workload_of(arguments)
    arguments.output.mkdir(parents=True, exist_ok=True)
    machines = Machines(Findings(is_stand_in, arguments.rehearse))

    def connect(_log: Path) -> str:
        commit, parts = output_of("git", "rev-parse", "HEAD")[:8], " ".join(sorted(arguments.only))
        options = f"--only {parts} --network {workload.network} --seconds {workload.seconds:g}"
        machines.connect(arguments.first, arguments.port, f"commit {commit}, {options}")
        return f"this is machine {machines.rank + 1} of {machines.count}"

    with TemporaryDirectory(prefix="gpu-check-") as scratch:
        check = Check(machines, workload, arguments.output.absolute(), Path(scratch))
        print(f"the page and the logs are in {check.folder}", flush=True)
        check.keep_earlier_page()
        try:
            if arguments.first:
                check.part("connection to the other machine", connect)
            check.run(arguments.only)
        except KeyboardInterrupt:
            check.write_page(is_complete=False)
            print(f"\ninterrupted; the results so far are in {check.folder / PAGE}")
            return 130
    machines.close()
    print(f"the page is {check.folder / PAGE}")
    return int(any(outcome.verdict is Verdict.FAILED for each in machines.findings for outcome in each.outcomes))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
