"""A CUDA device on the CPU.

tests/kernels/cuda/fake_driver.cpp takes the place of libcuda. A library of the plan's own kernels.cu, compiled under
emulation.h, takes the place of a cubin.
"""

from __future__ import annotations

import hashlib
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from unittest.mock import patch

from relaxc.build import native
from relaxc.build.cuda_kernels import CUDA_SOURCE
from relaxc.resources import folder
from relaxc.runtime.attach_results import LoadedKernels
from relaxc.runtime.plan import Plan
from relaxc.runtime.setup import device_kernels

HERE = Path(__file__).resolve().parents[1] / "kernels" / "cuda"
DRIVER_FLAGS = ("-std=c++17", "-O1", "-fPIC", "-shared")
KERNEL_FLAGS = (
    "-std=c++17",
    "-O1",
    "-ffp-contract=off",
    "-fno-strict-aliasing",
    "-fno-math-errno",
    "-fPIC",
    "-shared",
    "-w",
)


def fake_driver(into: Path) -> str:
    """Compile the driver into the folder `into`, and return the path of its library."""
    library = into / "libfakecuda.so"
    _compile([*DRIVER_FLAGS, str(HERE / "fake_driver.cpp"), "-ldl"], library)
    return str(library)


def image_of(plan: Plan, into: Path) -> bytes:
    """Compile the plan's kernels, and return what the fake driver accepts as a cubin: a path that ends with a zero
    byte."""
    assert plan.folder is not None
    source = plan.folder / CUDA_SOURCE
    library = into / f"{hashlib.sha256(source.read_bytes()).hexdigest()[:16]}.so"
    if not library.exists():
        _compile([*KERNEL_FLAGS, "-include", str(HERE / "emulation.h"), "-x", "c++", str(source)], library)
    return str(library).encode() + b"\0"


def _compile(arguments: list[str], library: Path) -> None:
    command = ["g++", f"-I{folder('runtime')}", *arguments, "-o", str(library)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=280, check=False)
    assert done.returncode == 0, done.stderr[:4000]


@contextmanager
def fake_nccl(driver: str, image: bytes) -> Iterator[None]:
    """Plans that are attached in this context use the fake device."""

    def load_kernels(files: Any, parameters: Any, _offload: bool) -> LoadedKernels:
        manifest, device = files.manifest, parameters.device
        launches = [native.LaunchPlan(**device_kernels._launch(launch)) for launch in manifest.launches]
        loaded = (native.Driver(driver), device, 0, image) if launches else (None, device, 0, b"")
        return LoadedKernels(None, native.DeviceLibrary(*loaded, launches))

    with patch("relaxc.runtime.setup.steps.load_kernels", load_kernels):
        yield
