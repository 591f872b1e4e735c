"""Runs measurements of the libraries that can't share the environment of relaxc, each in an environment of its own."""

import json
import os
import subprocess
import sys
import sysconfig
from pathlib import Path

from benchmarks.support.results import Row

ROOT = Path(__file__).parents[3]
FOLDER = Path(os.environ.get("BASELINE_ENVIRONMENTS", ROOT / "build" / "baselines"))
REQUIREMENTS = {
    "torchft": ("torchft==0.2.0", "opentelemetry-sdk==1.39.*", "opentelemetry-exporter-otlp-proto-http==1.39.*"),
    "hivemind": ("hivemind==1.1.12", "numpy<2.3"),
}
TIMEOUT_SECONDS = 900
"""A measurement that takes longer is stuck."""


def python_of(library: str) -> Path:
    """Return the interpreter that can import a library, and install the library first if it is missing."""
    if library not in REQUIREMENTS:
        return Path(sys.executable)
    prefix = FOLDER / library
    stamp = prefix / ".installed"
    if not stamp.exists():
        print(f"installing {library} into {prefix}", flush=True)
        _install(library, prefix)
        stamp.touch()
    return prefix / "bin" / "python"


def _install(library: str, prefix: Path) -> None:
    """Make a virtual environment that also sees the packages of this one, so that all libraries use the same torch."""
    subprocess.run([sys.executable, "-m", "venv", prefix], check=True)
    (packages,) = prefix.glob("lib/python*/site-packages")
    (packages / "shared.pth").write_text(f"import site; site.addsitedir({sysconfig.get_path('purelib')!r})\n")
    subprocess.run([prefix / "bin" / "pip", "install", "--quiet", *REQUIREMENTS[library]], check=True)


def in_environment(library: str, module: str, arguments: Row) -> Row:
    """Run a module with `arguments` as its JSON argument, and return the JSON of its last line."""
    command = [python_of(library), "-m", module, json.dumps(arguments)]
    process = subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, text=True, check=False, timeout=TIMEOUT_SECONDS)
    if process.returncode:
        raise RuntimeError(f"{library} failed; its error is printed above\n{process.stdout}")
    return json.loads(process.stdout.splitlines()[-1])
