"""Measures what `relaxc run` costs where no plan pays: steps of 50 ms over loopback, with and without relaxc.

The two commands take turns. They find neither a compiler nor a cache, and they must end with the same weights.
"""

import json
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from statistics import mean
from zlib import crc32

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.distributed.fsdp import fully_shard

from benchmarks.support.identity import AUTOMATIC
from benchmarks.support.results import Results, Row
from relaxc.tools.hosts.hosts import loopback_hosts

RESULTS = Results.beside(__file__)
MODELS = ("DDP", "DDP with the hook for float16", "FSDP2 with 2 replicas")
STEPS, TURNS = 120, 3
SLEEP = 0.047
"""The seconds for which a step pretends to compute."""


def parallel_model(name: str) -> nn.Module:
    torch.manual_seed(0)
    module = nn.Sequential(*(nn.Linear(32, 32) for _ in range(8)))
    if name.startswith("FSDP2"):
        return fully_shard(module, mesh=dist.init_device_mesh("cpu", (2, 1), mesh_dim_names=("replicate", "shard")))
    model = nn.parallel.DistributedDataParallel(module)
    if "hook" in name:
        model.register_comm_hook(None, fp16_compress_hook)
    return model


def train(name: str) -> tuple[float, int]:
    """Return the mean seconds of all steps but the first two, and a checksum of the last weights."""
    model = parallel_model(name)
    optimizer, starts = torch.optim.SGD(model.parameters(), lr=0.01), []
    torch.manual_seed(dist.get_rank())
    for _ in range(STEPS + 1):
        starts.append(time.perf_counter())
        loss = model(torch.randn(4, 32)).square().mean()
        time.sleep(SLEEP)
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
    weights = [p.to_local() if hasattr(p, "to_local") else p for p in model.parameters()]
    checksum = crc32(torch.cat([weight.detach().flatten() for weight in weights]).numpy().tobytes())
    return (starts[-1] - starts[2]) / (STEPS - 2), checksum


def run(prefix: list[str]) -> dict[str, list]:
    """Run the script in two processes, and return the result of `train` for each model."""
    with tempfile.TemporaryDirectory() as folder, loopback_hosts(1) as host:
        file = Path(folder, "result.json")
        environment = os.environ | {"PATH": folder, "CXX": "", "RELAXC_CACHE": folder, "OMP_NUM_THREADS": "1"}
        launcher = [sys.executable, "-m", "torch.distributed.run", f"--master-port={host.free_port()}"]
        subprocess.run([*prefix, *launcher, "--nproc-per-node=2", "-m", __name__, file], check=True, env=environment)
        return json.loads(file.read_text())


def compare() -> Row:
    turns = [(run([]), run([sys.executable, "-m", "relaxc", "run", "--"])) for _ in range(TURNS)]
    return {
        name: {
            "torch": mean(plain[name][0] for plain, _ in turns),
            "relaxc": mean(relaxed[name][0] for _, relaxed in turns),
            "same_bits": all(plain[name][1] == relaxed[name][1] for plain, relaxed in turns),
        }
        for name in MODELS
    }


def measure() -> None:
    RESULTS.measure(lambda: {"scripts": compare()}, AUTOMATIC)


if __name__ == "__main__":  # under torchrun
    dist.init_process_group("gloo")
    found = {name: train(name) for name in MODELS}
    if dist.get_rank() == 0:
        Path(sys.argv[1]).write_text(json.dumps(found))
    dist.destroy_process_group()
