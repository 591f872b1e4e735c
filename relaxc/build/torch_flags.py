"""The compiler flags for an extension of the installed torch.

They are not read from torch.utils.cpp_extension, since importing that needs setuptools, which may be missing.
"""

from __future__ import annotations

import platform
import re
import sysconfig
from dataclasses import dataclass
from pathlib import Path
from types import ModuleType

from relaxc.build import cache
from relaxc.errors import BuildError

MODULE = "relaxc_runtime"
"""The name of the extension module that runtime/binding/ defines."""
LIBRARIES = ("torch", "torch_cpu", "torch_python", "c10")
OLDEST_TORCH = (2, 7)
"""Older versions can't abort a backend from C++, so a worker whose peer has failed would wait for ever in NCCL."""
HEADERS = ("include/torch/csrc/utils/pybind.h", "include/pybind11/pybind11.h")
"""Headers that the runtime includes. pip's torch has both in its package, and conda's has one or none there."""


@dataclass(frozen=True, slots=True)
class TorchFlags:
    """`binary` is a hash of all that a compiled runtime depends on: torch, Python, the architecture and the C++ ABI."""

    version: str
    binary: str
    defines: tuple[str, ...]
    includes: tuple[str, ...]
    link: tuple[str, ...]


def import_torch() -> ModuleType:
    """Import torch. Raises BuildError RX0502 if it is not installed or does not load."""
    try:
        import torch
    except ModuleNotFoundError as error:
        raise BuildError("RX0502", f"torch is not installed (no module {error.name})", "pip install torch") from error
    except (ImportError, OSError) as error:
        raise BuildError("RX0502", f"torch does not load: {error}", "pip install --force-reinstall torch") from error
    return torch


def torch_flags() -> TorchFlags:
    """The flags for the installed torch. Raises BuildError: RX0502 if there is none, RX0569 if it is too old."""
    torch = import_torch()
    _check_version(torch.__version__)
    folders, configuration = _folders(Path(torch.__path__[0])), torch.__config__.show()
    abi = int(torch.compiled_with_cxx11_abi())
    git, python = str(torch.version.git_version), str(sysconfig.get_config_var("SOABI"))
    settings = re.findall(r"Build settings: .*", configuration)  # conda's builds of a version differ only in these
    return TorchFlags(
        version=torch.__version__,
        binary=cache.key_of([torch.__version__, git, *settings, python, platform.machine(), str(abi)]),
        defines=(
            f"-std={_cxx_standard(configuration)}",
            f"-D_GLIBCXX_USE_CXX11_ABI={abi}",
            f"-DTORCH_EXTENSION_NAME={MODULE}",
            "-DTORCH_API_INCLUDE_EXTENSION_H",
            *_pybind_defines(torch),
        ),
        includes=tuple(f"-isystem{f / 'include' / sub}" for f in folders for sub in ("", "torch/csrc/api/include")),
        link=(
            *(f"-L{folder / 'lib'}" for folder in folders),
            *(f"-Wl,-rpath,{folder / 'lib'}" for folder in folders),
            *(f"-l{name}" for name in LIBRARIES),
        ),
    )


def _check_version(version: str) -> None:
    if tuple(map(int, re.findall(r"\d+", version)[:2])) < OLDEST_TORCH:
        oldest = "{}.{}".format(*OLDEST_TORCH)
        message = f"torch {version} is installed, and relaxc trains with torch {oldest} or newer"
        raise BuildError("RX0569", message, f"pip install 'torch>={oldest}'")


def _folders(package: Path) -> list[Path]:
    """The folders with torch's `include` and `lib`: its package and, with conda, the root of the environment."""
    # The compiler searches /usr itself. Naming it again would hide the headers of the C library from the C++ headers.
    candidates = [folder for folder in (package, *package.parents) if folder != Path("/usr")]
    found = (next((f for f in candidates if (f / header).is_file()), package) for header in HEADERS)
    return list(dict.fromkeys([package, *found]))


def _pybind_defines(torch: ModuleType) -> list[str]:
    """Up to torch 2.8, pybind11 shares types only between modules that claim the same compiler as torch."""
    names = ("PYBIND11_COMPILER_TYPE", "PYBIND11_STDLIB", "PYBIND11_BUILD_ABI")
    values = {name: getattr(torch._C, f"_{name}", None) for name in names}  # noqa: SLF001 - as cpp_extension does
    return [f'-D{name}="{value}"' for name, value in values.items() if value is not None]


def _cxx_standard(configuration: str) -> str:
    """The C++ standard that torch was built with, which its headers need."""
    version = re.search(r"C\+\+ Version: 20(\d\d)", configuration)
    return f"c++{version[1]}" if version else "c++17"


def python_include() -> str:
    """The flag for Python's headers. Raises BuildError RX0506 if they are missing."""
    folder = Path(sysconfig.get_path("include"))
    if (folder / "Python.h").is_file():
        return f"-isystem{folder}"
    version = sysconfig.get_python_version()
    message = f"the headers of Python {version} are missing: there is no Python.h in {folder}"
    raise BuildError("RX0506", message, "install them (on Debian: apt-get install python3-dev)")
