"""Compiles a plan for a GPU as the background process of a run does: without torch, and with the NVRTC beside torch."""

import subprocess
from collections.abc import Mapping
from pathlib import Path

PROGRAM = """
import importlib.util, sys
from pathlib import Path
from relaxc.build import nvrtc
from relaxc.cli.main import status

packages = Path(importlib.util.find_spec("torch").origin).parents[1]
beside_torch = [path for path in nvrtc._candidates() if Path(path).is_relative_to(packages)]
nvrtc._candidates = lambda: beside_torch
assert status(["compile", "bf16", "--target", "cuda", "--arch", "sm_90", "-o", sys.argv[1]]) == 0
assert "torch" not in sys.modules
"""


def check_compiling_without_torch(python: str | Path, variables: Mapping[str, str], folder: Path) -> None:
    """`import torch` loads the libraries that NVRTC needs, and so would hide that NVRTC can't find them."""
    own = {**variables, "RELAXC_CACHE": str(folder / "cache"), "LD_LIBRARY_PATH": ""}
    done = subprocess.run(
        [python, "-c", PROGRAM, folder / "plan"], env=own, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
    assert (folder / "plan" / "kernels.sm_90.cubin").stat().st_size
