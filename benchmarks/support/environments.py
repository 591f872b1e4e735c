"""Runs measurements of the libraries that can't share the environment of relaxc, each in an environment of its own."""

import json
import os
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path

from benchmarks.support.results import Row

ROOT = Path(__file__).parents[2]
FOLDER = Path(os.environ.get("BASELINE_ENVIRONMENTS", ROOT / "build" / "baselines"))
FROM_PIP = {
    "torchft": ("torchft==0.2.0", "opentelemetry-sdk==1.39.*", "opentelemetry-exporter-otlp-proto-http==1.39.*"),
    "hivemind": ("hivemind==1.1.12", "numpy<2.3"),
}
FROM_CONDA = {"horovod": ("horovod=0.28.1=cpu*", "pytorch=2.1.*=cpu*", "numpy<2")}
"""Horovod's last release doesn't compile with a current torch. The build of conda-forge has Python 3.9 and MPICH."""
TIMEOUT_SECONDS = 900
"""A measurement that takes longer is stuck."""


def python_of(library: str) -> Path:
    """Return the interpreter that can import a library, and install the library first if it is missing."""
    if library not in FROM_PIP | FROM_CONDA:
        return Path(sys.executable)
    prefix = FOLDER / library
    stamp = prefix / ".installed"
    if not stamp.exists():
        print(f"installing {library} into {prefix}", flush=True)
        (_install_with_pip if library in FROM_PIP else _install_with_conda)(library, prefix)
        stamp.touch()
    return prefix / "bin" / "python"


def _install_with_pip(library: str, prefix: Path) -> None:
    """Make a virtual environment that also sees the packages of this one, so that all libraries use the same torch."""
    subprocess.run([sys.executable, "-m", "venv", prefix], check=True)
    (packages,) = prefix.glob("lib/python*/site-packages")
    (packages / "shared.pth").write_text(f"import site; site.addsitedir({sysconfig.get_path('purelib')!r})\n")
    subprocess.run([prefix / "bin" / "pip", "install", "--quiet", *FROM_PIP[library]], check=True)


def _install_with_conda(library: str, prefix: Path) -> None:
    conda = shutil.which("micromamba") or shutil.which("conda")
    if conda is None:
        sys.exit(f"{library} is installed from conda-forge. Install micromamba or conda, and run this command again.")
    options = ["--yes", "--quiet", "--prefix", prefix, "--channel", "conda-forge"]
    subprocess.run([conda, "create", *options, *FROM_CONDA[library]], check=True)


def in_environment(library: str, module: str, arguments: Row) -> Row:
    """Run a module with `arguments` as its JSON argument, and return the JSON of its last line."""
    command = [python_of(library), "-m", module, json.dumps(arguments)]
    process = subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, text=True, check=False, timeout=TIMEOUT_SECONDS)
    if process.returncode:
        raise RuntimeError(f"{library} failed; its error is printed above\n{process.stdout}")
    return json.loads(process.stdout.splitlines()[-1])
