"""Runs the parts of the check in their order."""

import os
import re
import shutil
import sys
import time
from collections.abc import Callable, Collection
from contextlib import AbstractContextManager
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import msgspec

from benchmarks.gpu.check.cluster import Cluster
from benchmarks.gpu.check.findings import Comparison, Facts, Findings, Verdict
from benchmarks.gpu.check.fine_tuning import FineTuning
from benchmarks.gpu.check.links import Placement, own_links, sockets
from benchmarks.gpu.check.page import page
from benchmarks.gpu.check.parts import Command, PartFailed, Skipped, in_background, last_line, run_commands, run_part
from benchmarks.gpu.check.workload import LONG, Workload, text_of_checkout
from relaxc.tools.hosts.hosts import Link

GROUPS = ("self-test", "tests", "kernels", "sanitizer", "own-links", "sockets")
LIMITS = {
    "versions": 240,
    "builds": 480,
    "doctor": 180,
    "factorization": 120,
    "tests": 1000,
    "kernels": 120,
    "sanitizer": 100,
    "model": 240,
    "training": 200,
}
"""The time limit of each part, in seconds. With two sanitizer tools and eight trainings, the sum is below 70 minutes.

A training that is longer than `LONG.seconds` gets a proportionally longer limit.
"""
SLOWNESS_OF_MOCK_GPU = 4
"""The limits are multiplied by this factor on the mock GPU."""
TIME_FOR_LAST_TEST = 120
"""pytest begins no test within this many seconds of its time limit, so that it can print its summary."""
FEW_TESTS = ("tests/gpu/test_checks.py",)
SANITIZED_KERNELS = (
    "route_1_", "route_40_", "fused_2", "route_120_", "route_133_", "fitted_0_encode", "fitted_1_reduce", "scaled_10_",
)  # fmt: skip
"""The beginnings of the symbols of some kernels of each kind, with encoders and decoders of `top` and `fitted`."""
SANITIZED_TESTS = (
    "tests/gpu/test_kernels.py", "tests/gpu/test_exchanges.py",
    "-k", f"(one_rank_in_other_types and float64) or (every_kernel and ({' or '.join(SANITIZED_KERNELS)}))",
)  # fmt: skip
"""The tests that run with compute-sanitizer, which makes kernels up to a hundred times slower."""
BUILDS = "benchmarks.gpu.check.builds"
PAGE = "gpu-check.md"


@dataclass
class Check:
    """Runs the parts, and writes the page and the logs into `folder`. `scratch` holds the model and temporary files."""

    cluster: Cluster
    workload: Workload
    folder: Path
    scratch: Path

    @property
    def own(self) -> Findings:
        return self.cluster.own

    def run(self, groups: Collection[str]) -> None:
        """Run the parts of these GROUPS, and write the page."""
        runs_own_links, runs_sockets = "own-links" in groups, "sockets" in groups and self.cluster.rank == 0
        # The builds take longest, so they begin first. The part "builds" then waits at the locks of the cache.
        with in_background(Command([sys.executable, "-m", BUILDS])):
            self.part("versions", self._versions)
            if runs_own_links or runs_sockets:
                self.part("model", self._model)
            self.part("builds", self._builds)
        if "self-test" in groups:
            self.part("self-test", self._doctor)
        if "tests" in groups:
            self.part("factorization", self._factorization)
            self.part("tests", self._tests)
        if "kernels" in groups:
            self.part("kernels", self._kernels)
        for tool in ("memcheck", "racecheck") if "sanitizer" in groups else ():
            self.part(tool, partial(self._sanitize, tool))
        self._fine_tune(runs_own_links, runs_sockets)
        self.write_page(is_complete=True)

    def part(self, name: str, work: Callable[[Path], str]) -> None:
        """Run a part, and update the page, so that an interrupted check leaves its results so far."""
        print(f"{name} ...", end=" ", flush=True)
        outcome = run_part(name, work, self.folder)
        print(f"{outcome.verdict} after {outcome.seconds:.0f} s: {outcome.message}", flush=True)
        self.own.outcomes.append(outcome)
        self.write_page(is_complete=False)

    def keep_earlier_page(self) -> None:
        """Add the modification time to the file name of the previous page, so that the new page doesn't replace it."""
        if (earlier := self.folder / PAGE).exists():
            written = time.strftime("%Y%m%d-%H%M%S", time.localtime(earlier.stat().st_mtime))
            print(f"renamed the previous page to {earlier.rename(earlier.with_stem(f'{earlier.stem}-{written}'))}")

    def write_page(self, is_complete: bool) -> None:
        (self.folder / PAGE).write_text(page(self.cluster.findings, is_complete), encoding="utf-8")

    def _limit(self, kind: str) -> int:
        return LIMITS[kind] * (SLOWNESS_OF_MOCK_GPU if self.own.is_mock_gpu else 1)

    def _run_module(self, kind: str, log: Path, *arguments: object) -> str:
        command = Command([sys.executable, "-m", *map(str, arguments)], {"COLUMNS": "120"})
        return run_commands([command], log, self._limit(kind))

    # --- the parts of one host

    def _versions(self, log: Path) -> str:
        file = self.scratch / "facts.json"
        self._run_module("versions", log, "benchmarks.gpu.check.facts", file)
        self.own.facts = facts = msgspec.json.decode(file.read_bytes(), type=Facts)
        if not facts.gpus:
            remedy = "In a notebook, choose a GPU as the accelerator. Elsewhere, see whether `nvidia-smi` works"
            raise PartFailed(f"torch {facts.versions['torch']} finds no GPU. {remedy}")
        return f"torch {facts.versions['torch']} finds {len(facts.gpus)} x {facts.gpus[0]}"

    def _builds(self, log: Path) -> str:
        _require_gpus(self.own)
        return last_line(self._run_module("builds", log, BUILDS))

    def _doctor(self, log: Path) -> str:
        self.own.doctor = self._run_module("doctor", log, "relaxc", "doctor")
        _require_gpus(self.own)
        if not (passed := re.search(r"^ok +self-test +(.*)", self.own.doctor, re.MULTILINE)):
            raise PartFailed("the kernels have not passed the self-test")
        return passed[1].rstrip()

    def _factorization(self, log: Path) -> str:
        """Test the batched QR in a part of its own, since the tests may reach their time limit before it."""
        _require_gpus(self.own)
        return last_line(self._run_module("factorization", log, "pytest", "-q", "tests/gpu/test_factorization.py"))

    def _tests(self, log: Path) -> str:
        _require_gpus(self.own)
        in_parallel = (f"--numprocesses={4 if len(os.sched_getaffinity(0)) >= 16 else 2}", "--dist=loadfile")
        tests = FEW_TESTS if self.own.is_mock_gpu else ("tests/gpu", *in_parallel)
        limit = f"--session-timeout={self._limit('tests') - TIME_FOR_LAST_TEST}"
        return last_line(self._run_module("tests", log, "pytest", "-q", "-rfE", "--tb=short", limit, *tests))

    def _kernels(self, log: Path) -> str:
        _require_gpus(self.own)
        elements = 4096 if self.own.is_mock_gpu else 25_000_000
        lines = self._run_module("kernels", log, "benchmarks.gpu.kernel_speed", elements).splitlines()
        self.own.kernels = [msgspec.json.decode(line) for line in lines if line.startswith('{"')]
        return f"{len(self.own.kernels)} kernels have run on {elements:,} elements"

    def _sanitize(self, tool: str, log: Path) -> str:
        _require_gpus(self.own)
        if self.own.is_mock_gpu:
            raise Skipped("compute-sanitizer needs a real GPU")
        if not (sanitizer := shutil.which("compute-sanitizer")):
            raise Skipped("compute-sanitizer is not installed")
        options = ("--tool", tool, "--target-processes", "all", "--error-exitcode", "9")
        command = Command([sanitizer, *options, sys.executable, "-m", "pytest", "-q", *SANITIZED_TESTS])
        return last_line(run_commands([command], log, self._limit("sanitizer")))

    # --- the fine-tunings

    def _fine_tune(self, runs_own_links: bool, runs_sockets: bool) -> None:
        """Run the fine-tunings. The sockets come last, since only the first host takes part in their runs."""
        if runs_own_links:
            self._meet("waiting for the other host")
            title = "the host's own links" if self.cluster.count == 1 else "the link between the hosts"
            self._compare(title, self.cluster, partial(own_links, self.cluster))
        self._meet("the results of the other host")
        if runs_sockets:
            gpus, lacks_p2p = (len(facts.gpus), facts.lacks_p2p) if (facts := self.own.facts) else (0, False)
            link = Link.parse(self.workload.network) if self.workload.network else None
            self._compare("TCP sockets", Cluster(self.own), partial(sockets, gpus, link, lacks_p2p))

    def _model(self, log: Path) -> str:
        _require_gpus(self.own)
        (self.scratch / "text.txt").write_text(text_of_checkout(self.workload.characters), encoding="utf-8")
        arguments = ("benchmarks.gpu.check.workload", self.workload.model, self.scratch / "model")
        try:
            output = self._run_module("model", log, *arguments)
        except PartFailed as error:
            remedy = "If this host can't reach the Hugging Face Hub, pass a local folder to --model"
            raise PartFailed(f"loading {self.workload.model} {error}. {remedy}") from error
        # The result is not always the last line, since some libraries print warnings at exit.
        return next((line for line in output.splitlines() if line.endswith(" parameters")), last_line(output))

    def _meet(self, name: str) -> None:
        def meet(_log: Path) -> str:
            self.cluster.meet()
            return "it has answered"

        if self.cluster.count > 1:
            self.part(name, meet)

    def _compare(
        self, title: str, cluster: Cluster, place_workers: Callable[[], AbstractContextManager[Placement]]
    ) -> None:
        """Train with DDP and with relaxc on the same link."""
        if not all(_has_model(each) for each in cluster.findings):
            self.part(f"fine-tuning on {title}", _leave_out_fine_tuning)
            return
        with place_workers() as placement:
            comparison = Comparison(title, placement.notes)
            self.own.comparisons.append(comparison)
            limit = self._limit("training") * max(1, self.workload.seconds / LONG.seconds)
            runs = FineTuning(self.workload, self.scratch, placement, cluster, comparison, limit)
            for method in runs.methods():
                self.part(f"{method} on {title}", partial(runs.run, method))


def _require_gpus(findings: Findings) -> None:
    if findings.facts is None or not findings.facts.gpus:
        raise Skipped("no GPU was found")


def _has_model(findings: Findings) -> bool:
    return any(outcome.part == "model" and outcome.verdict is Verdict.PASSED for outcome in findings.outcomes)


def _leave_out_fine_tuning(_log: Path) -> str:
    raise Skipped("it needs a GPU and the model on each host")
