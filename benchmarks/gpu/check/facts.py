"""Writes the `Facts` of this host into the file that the argument names.

This module runs in its own process, since a faulty driver may crash, and since the check must hold no memory on a GPU.
"""

import importlib.metadata
import os
import platform
import subprocess
import sys
from pathlib import Path

import msgspec

from benchmarks.gpu.check.findings import Facts
from benchmarks.gpu.check.parts import COLOR
from relaxc import __version__


def output_of(*command: str) -> str:
    """Return the output of a command, or an empty string if the command is missing or fails."""
    try:
        return COLOR.sub("", subprocess.run(command, capture_output=True, text=True, check=True).stdout).rstrip()
    except OSError, subprocess.CalledProcessError:
        return ""


def examine() -> Facts:
    import torch
    from accelerate.utils import check_cuda_p2p_ib_support

    count = torch.cuda.device_count() if torch.cuda.is_available() else 0
    cards = [torch.cuda.get_device_properties(index) for index in range(count)]
    versions = {
        "relaxc": __version__,
        "commit": output_of("git", "describe", "--always", "--dirty"),
        "cores": str(os.process_cpu_count()),
        "Python": platform.python_version(),
        "torch": str(torch.__version__),
        "CUDA of torch": torch.version.cuda,
        "NCCL": ".".join(map(str, torch.cuda.nccl.version())) if cards else "",
        "driver": output_of("nvidia-smi", "--query-gpu=driver_version", "--format=csv,noheader", "--id=0"),
        **{package: importlib.metadata.version(package) for package in ("transformers", "accelerate")},
    }
    return Facts(
        gpus=[f"{card.name} with {card.total_memory / 2**30:.0f} GiB" for card in cards],
        versions={name: version for name, version in versions.items() if version},
        topology=output_of("nvidia-smi", "topo", "--matrix"),
        lacks_p2p=not check_cuda_p2p_ib_support(),
    )


if __name__ == "__main__":
    Path(sys.argv[1]).write_bytes(msgspec.json.encode(examine()))
