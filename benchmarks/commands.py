"""Times the commands that a user runs after each edit of a spec."""

import argparse
import os
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping
from pathlib import Path

from on_hosts import Figure, show

from relaxc.build.compiler import KERNEL_FLAGS, find
from relaxc.resources import folder

ROUNDS = 15
COLD_ROUNDS = 3
SPEC = folder("specs") / "quickstart.relax"
IMPORTS = ["-c", "import lark, msgspec, rich"]
CHECK = ["-m", "relaxc", "check", str(SPEC)]


def seconds(arguments: list[str], environment: Mapping[str, str]) -> float:
    start = time.perf_counter()
    subprocess.run([sys.executable, *arguments], env=environment, stdout=subprocess.DEVNULL, check=True)
    return time.perf_counter() - start


def compile_command(output: Path) -> list[str]:
    return ["-m", "relaxc", "compile", str(SPEC), "-o", str(output)]


def warm_ratios(folder_: Path, environment: Mapping[str, str]) -> tuple[float, float]:
    """The median ratios of check to imports, and of compile with a full cache to check."""
    commands = (IMPORTS, CHECK, compile_command(folder_ / "plan"))
    rounds = [[seconds(command, environment) for command in commands] for _ in range(ROUNDS + 1)][1:]
    return (
        statistics.median(check / imports for imports, check, _ in rounds),
        statistics.median(compiled / check for _, check, compiled in rounds),
    )


def cold_overhead(folder_: Path, environment: Mapping[str, str]) -> float:
    """Seconds that `relaxc compile` without plans and kernels in the cache takes beyond the C++ compiler."""
    overheads = []
    for _ in range(COLD_ROUNDS):
        for kind in ("plans", "kernels"):
            shutil.rmtree(folder_ / "cache" / kind, ignore_errors=True)
        total = seconds(compile_command(folder_ / "plan"), environment)
        overheads.append(total - _compiler_seconds(folder_))
    return statistics.median(overheads)


def _compiler_seconds(folder_: Path) -> float:
    source = folder_ / "plan" / "kernels.cpp"
    include = f"-I{folder('runtime')}"
    start = time.perf_counter()
    subprocess.run(
        [
            *find().command,
            *KERNEL_FLAGS,
            *find().extra_kernel_flags,
            include,
            str(source),
            "-o",
            str(folder_ / "kernels.so"),
        ],
        check=True,
    )
    return time.perf_counter() - start


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--json", action="store_true")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as name:
        folder_ = Path(name)
        environment = {k: v for k, v in os.environ.items() if k != "PYTHONDONTWRITEBYTECODE"}
        environment["RELAXC_CACHE"] = str(folder_ / "cache")
        check, compiled = warm_ratios(folder_, environment)
        overhead = cold_overhead(folder_, environment)
        return show(
            [
                Figure("time of check / import lark, msgspec, rich", 1.5, check, at_most=True),
                Figure("time of compile with a full cache / check", 2.0, compiled, at_most=True),
                Figure(
                    "seconds of compile without a cache beyond the C++ compiler",
                    1.0,
                    overhead,
                    at_most=True,
                ),
            ],
            arguments.json,
        )


if __name__ == "__main__":
    sys.exit(main())
