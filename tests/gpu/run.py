"""Runs Python on a GPU: on the real card if the machine has one, and otherwise on the stand-in (see README.md).

    python tests/gpu/run.py -m pytest tests/gpu/test_specs.py -k choco
    python tests/gpu/run.py -m torch.distributed.run --nproc-per-node 2 train.py

The Python that runs this file needs a CUDA build of torch. The exit status is not zero if the stand-in reports a mistake.
"""

from __future__ import annotations

import ctypes
import os
import subprocess
import sys
import tempfile
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
sys.path.insert(0, str(ROOT))

from building import DRIVER, build_stand_in  # noqa: E402 - it imports relaxc from ROOT

from relaxc.resources import cache_folder  # noqa: E402


def has_card() -> bool:
    try:
        return ctypes.CDLL(DRIVER).cuInit(0) == 0
    except OSError:
        return False


def prepend(variable: str, *paths: Path) -> None:
    os.environ[variable] = os.pathsep.join(filter(None, [*map(str, paths), os.environ.get(variable)]))


def main(arguments: list[str]) -> int:
    prepend("PYTHONPATH", ROOT, ROOT / "tests" / "support")
    prepend("PATH", Path(sys.executable).parent)
    if "TEST_GPU" not in os.environ:
        os.environ["TEST_GPU"] = "card" if has_card() else "stand-in"
    if os.environ["TEST_GPU"] == "stand-in":
        prepend("LD_PRELOAD", build_stand_in() / DRIVER)
        os.environ["RELAXC_CACHE"] = str(cache_folder())  # the stand-in finds the PTX of a cubin there
    with tempfile.NamedTemporaryFile("r") as reports:
        status = subprocess.call([sys.executable, *arguments], env={**os.environ, "STAND_IN_REPORTS": reports.name})
        if mistakes := reports.readlines():
            print(f"the stand-in reported {len(mistakes)} mistakes; the first: {mistakes[0]}", end="", file=sys.stderr)
    return status or int(bool(mistakes))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
