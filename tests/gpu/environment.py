"""Makes the Python environment of `make test-gpu` in the folder that the argument names.

It has the newest torch, or the one of the variable GPU_TORCH, and takes all other packages from the environment that
runs this file. Without a real card it leaves out gigabytes of libraries that the mock GPU never calls, such as cuBLAS and cuDNN.
"""

import importlib.metadata
import os
import re
import shutil
import subprocess
import sys
import sysconfig
import tempfile
from pathlib import Path

from run import uses_card

sys.path.append(str(Path(__file__).parents[1] / "support"))
from environments import NEWEST

UNUSED_FUNCTIONS = ("cublas", "cudnn", "cufft", "curand", "cusolver", "cusparse", "cuFile", "nvshmem")
UNUSED_LIBRARIES = tuple(f"lib{prefix.lower()}" for prefix in UNUSED_FUNCTIONS)
CUOBJDUMP = "nvidia-cuda-cuobjdump==13.2.86"
"""Extracts the PTX of NCCL for the mock GPU."""
KEPT_REQUIREMENTS = ("cuda-toolkit", "nvidia-cuda-", "nvidia-nccl")


def main(folder: Path) -> None:
    torch = os.environ.get("GPU_TORCH") or NEWEST
    # Any change of this text makes each checkout install torch again.
    wanted, stamp = f"{torch} for a {'card' if uses_card() else f'stand-in, with {CUOBJDUMP}'}", folder / "installed"
    if stamp.is_file() and stamp.read_text() == wanted:
        return
    print(f"installing {wanted} into {folder}; this happens once", flush=True)
    subprocess.run([sys.executable, "-m", "venv", "--clear", "--without-pip", folder], check=True)
    packages = Path(sysconfig.get_path("purelib", vars={"base": folder}))
    if uses_card():
        install(folder, *torch.split())
    else:
        install(folder, "--no-deps", *torch.split())
        install(folder, CUOBJDUMP, *libraries_for_mock_gpu(packages))
        replace_unused_libraries(packages)
    (packages / "development.pth").write_text(sysconfig.get_path("purelib"))
    stamp.write_text(wanted)


def install(folder: Path, *arguments: str) -> None:
    pip = [sys.executable, "-m", "pip", "--disable-pip-version-check", "--python", folder / "bin" / "python"]
    subprocess.run([*pip, "install", "--quiet", "--no-compile", "--no-warn-conflicts", *arguments], check=True)


def libraries_for_mock_gpu(packages: Path) -> list[str]:
    """The requirements for NVRTC and NCCL, for the headers of the mock GPU, and for what torch calls when it is imported."""
    (torch,) = importlib.metadata.distributions(name="torch", path=[str(packages)])
    kept = [line for line in torch.requires or [] if line.startswith(KEPT_REQUIREMENTS)]
    return [re.sub(r"\[.*\]", "[cccl,crt,cudart,cupti,nvrtc]", line) for line in kept]


def replace_unused_libraries(packages: Path) -> None:
    """Give the torch in `packages` one library whose functions all fail, under each name that it needs.

    torch preloads the first library of such a name that it finds in a package `nvidia`. The development environment
    may have one for another version of torch, so the library also gets into the package `nvidia` of this environment.
    """
    libraries = sorted(packages.glob("torch/lib/libtorch*.so"))
    symbols = set(re.findall(r" U (\w+)@*(\S*)", output_of("nm", "--dynamic", "--undefined-only", *libraries)))
    unused = {(name, version) for name, version in symbols if name.startswith(UNUSED_FUNCTIONS)}
    needed = set(re.findall(r"Shared library: \[(.*)\]", output_of("readelf", "--dynamic", *libraries)))
    with tempfile.TemporaryDirectory() as temporary:
        source, versions, library = (Path(temporary, name) for name in ("unused.c", "versions", "unused.so"))
        source.write_text("".join(f"int {name}(void) {{ return 1; }}\n" for name in dict(unused)))
        versions.write_text("".join(f"{version} {{}};\n" for version in {version for _, version in unused} - {""}))
        output_of("g++", "-x", "c", "-shared", "-fPIC", source, f"-Wl,--version-script={versions}", "-o", library)
        for folder in (packages / "torch" / "lib", *packages.glob("nvidia/cu[0-9]*/lib")):
            for name in needed:
                if name.startswith(UNUSED_LIBRARIES):
                    shutil.copy(library, folder / name)


def output_of(*command: str | Path) -> str:
    return subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout


if __name__ == "__main__":
    main(Path(sys.argv[1]).absolute())
