"""Probes the first accelerator and prints JSON, for `relaxc doctor`: `python -m relaxc.cli.gpu_report`.

`relaxc doctor` runs this module in a separate process, since a faulty kernel or driver may crash. Each line has one
finding, so that the earlier findings survive a crash.
"""

import json
from collections.abc import Iterator
from dataclasses import asdict

import torch
from torch import nn

import relaxc
from relaxc.base.units import format_bytes
from relaxc.build import native, nvrtc
from relaxc.build.kernels import architecture_for
from relaxc.build.runtime_library import load_runtime
from relaxc.cli.finding import Finding, Level
from relaxc.errors import RelaxError
from relaxc.worker.setup.kernel_loading import KernelFiles, cuda_version

SPECS = ("four_bits", "topk", "diloco")
"""The specs of the self-test. Their kernels quantize, select the largest elements, and update weights and states."""
DTYPES = {"f32": torch.float32, "bf16": torch.bfloat16}
OFFLOADS = "attach goes on with offload=True"


def findings() -> Iterator[Finding]:
    """Yield the findings about the accelerator, which must exist."""
    kind = torch.accelerator.current_accelerator()
    assert kind is not None
    device = torch.device(kind.type, 0)
    module = torch.get_device_module(kind)
    name = module.get_device_name(0) if hasattr(module, "get_device_name") else kind.type
    cards = f"{torch.accelerator.device_count()} x {name}"
    if kind.type != "cuda" or torch.version.hip:
        help = f"relaxc has kernels only for NVIDIA's GPUs, so {OFFLOADS}"
        yield Finding("GPU", Level.WARN, f"{cards}, ROCm {torch.version.hip}" if torch.version.hip else cards, help)
        return
    capability = torch.cuda.get_device_capability(device)
    memory = format_bytes(torch.cuda.get_device_properties(device).total_memory)
    yield Finding("GPU", Level.OK, f"{cards}, sm_{capability[0]}{capability[1]}, {memory}")
    try:
        load_runtime()
        version = native.Driver().version
        yield Finding("driver", Level.OK, f"CUDA {cuda_version(version)}")
        compiler = nvrtc.find(version // 1000, architecture_for(capability))
        yield Finding("NVRTC", Level.OK, f"{compiler.version[0]}.{compiler.version[1]} ({compiler.path})")
        yield Finding("self-test", Level.OK, f"{_self_test(device)} kernels give the results of the CPU")
    except RelaxError as error:
        yield Finding("self-test", Level.WARN, f"{error.code}: {error.message}", f"{OFFLOADS}; {error.help}")


def _self_test(device: torch.device) -> int:
    """Run the self-test of attach for SPECS, and return the number of kernels. Raises BuildError if it fails."""
    model = nn.ParameterList(torch.zeros(1, dtype=dtype) for dtype in DTYPES.values())
    plans = [relaxc.compile(spec, model=model) for spec in SPECS]
    for plan in plans:
        KernelFiles(plan.manifest, plan.folder).for_device(device, DTYPES)
    return sum(len(plan.manifest.launches) for plan in plans)


if __name__ == "__main__":
    for finding in findings():
        print(json.dumps(asdict(finding)), flush=True)
