"""Environments with other builds of torch. They are kept, so that a later run goes on where an earlier one stopped."""

import os
import shutil
import subprocess
import sys
import tomllib
from dataclasses import dataclass
from pathlib import Path

from folders import ROOT

FOLDER = Path(os.environ.get("ENVIRONMENTS", ROOT / "build" / "versions")).absolute()
OLDEST, NEWEST = "torch==2.15.0", "torch==2.16.0"
NEWEST_CLANG = "clangxx=22"


@dataclass(frozen=True)
class Environment:
    """A Python with a torch, and the compiler that builds relaxc's runtime for it."""

    python: Path
    compiler: str

    def variables(self) -> dict[str, str]:
        """The variables of a process. Each compiler has its own cache, since a cached runtime serves all compilers."""
        cache = FOLDER / f"cache-{Path(self.compiler).name.removesuffix('++')}"
        return {**os.environ, "CXX": self.compiler, "RELAXC_CACHE": str(cache), "PYTHONPATH": str(ROOT)}


def program(*names: str) -> str:
    """The path of the first of these programs that is installed."""
    found = next(filter(None, map(shutil.which, names)), None)
    assert found, f"install {' or '.join(names)}; the Makefile lists what `make test-versions` needs"
    return found


def with_pip(name: str, torch: str) -> Path:
    """Return the Python of a virtual environment with this requirement for torch."""
    if not (FOLDER / name / "bin" / "python").exists():
        subprocess.run([sys.executable, "-m", "venv", FOLDER / name], check=True)
    return _install(FOLDER / name, torch)


def newest_toolchain(name: str) -> Environment:
    """Return an environment with conda-forge's newest Python and g++, and pip's newest torch."""
    prefix = _from_conda(name, "python", "gxx", "pip")
    (compiler,) = prefix.glob("bin/*-conda-linux-gnu-g++")  # Its long name gives it a cache of its own.
    return Environment(_install(prefix, NEWEST), str(compiler))


def newest_clang() -> Path:
    """Return the path of conda-forge's clang++, which is newer than the clang++ of most distributions."""
    return _from_conda("newest-clang", NEWEST_CLANG) / "bin" / "clang++"


def _from_conda(name: str, *wanted: str) -> Path:
    """Return the folder of an environment with these packages of conda-forge."""
    prefix = FOLDER / name
    if not _is_done(prefix / "created", wanted):
        shutil.rmtree(prefix, ignore_errors=True)
        create = [program("micromamba", "mamba", "conda"), "create", "--yes", "--quiet", "--prefix", prefix]
        subprocess.run([*create, "--override-channels", "--channel", "conda-forge", *wanted], check=True)
        (prefix / "created").write_text(repr(wanted))
    return prefix


def _install(prefix: Path, *more: str) -> Path:
    """Install relaxc's own requirements, as for a user who has a torch already. uv takes a fifth of pip's time."""
    python = prefix / "bin" / "python"
    wanted = (*more, *tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["dependencies"])
    if not _is_done(prefix / "installed", wanted):
        pip = (
            [uv, "pip", "install", "--python", python]
            if (uv := shutil.which("uv"))
            else [python, "-m", "pip", "install"]
        )
        subprocess.run([*pip, "--quiet", *wanted], check=True)
        (prefix / "installed").write_text(repr(wanted))
    return python


def _is_done(stamp: Path, wanted: tuple[str, ...]) -> bool:
    return stamp.is_file() and stamp.read_text() == repr(wanted)
