"""Find nvcc: on the PATH, or in NVIDIA's package, which `make set-up` installs."""

import shutil
import sys
from pathlib import Path


def found() -> str | None:
    """Return the path of nvcc, or None."""
    of_packages = (path for folder in sys.path for path in sorted(Path(folder or ".").glob("nvidia/*/bin/nvcc")))
    return shutil.which("nvcc") or next(map(str, of_packages), None)
