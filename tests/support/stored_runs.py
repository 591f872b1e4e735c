"""Writes the checkpoints and plans that tests/promises/ keeps of each release, and resumes from them.

    python tests/support/stored_runs.py tests/promises/stored/VERSION

It uses only the documented interface, so each release can run it. The training rounds each operation on its own, so
that all processors compute the same bits.
"""

import copy
import io
import lzma
import os
import subprocess
import sys
import tarfile
import tempfile
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

import relaxc

SPECS = {
    "exact": "relax gradients",
    "compressed": "relax gradients { compress = 8bit, feedback = both }",
    "delayed": "relax gradients { delay = 1 }",
    "local": "relax with local_sgd { period = 4 }",
    "diloco": "relax with streaming_diloco { period = 4, late = 2, momentum = 0.5 }",
    "gossip": "compress=8bit, topology=ring, delay=2",
    "asynchronous": "relax with swarm",
    "two_bits": "two_bits",
    "late_updates": "late_updates",
    "low_rank": "low_rank",
}
WORKERS = dict.fromkeys(SPECS, 2) | {"compressed": 3, "two_bits": 3}
"""Only with more than two workers does a worker own a part of the residuals."""
SAVED, MORE = 10, 6
"""The save falls into a period, with exchanges in flight."""
PASSES = 4
"""The backward passes of a step in the runs of the folder `accumulated`."""
NOT_REPEATABLE = {"asynchronous", "low_rank"}
"""Their results depend on the timing, or on the processor's matrix products."""
RETUNED = {"0.10.0": {"two_bits", "late_updates"}}
"""By release, the runs whose specs compute something else today. Their states must arrive, but they go on differently."""
EDGE_FILES = {"ring.txt": [[0, 1], [1, 2], [2, 3], [3, 0]], "star.txt": [[0, 1], [0, 2], [0, 3]]}
PLANS = SPECS | {
    "one_graph": 'topology = edges("ring.txt")',
    "two_graphs": 'param file = "star.txt"\nrelax weights for ndim < 2 { topology = edges("ring.txt") }\n'
    "relax weights { topology = edges(file) }",
}


class Model(nn.Module):
    """Has an embedding, a thin matrix, a square one and a vector. The first row of each has small gradients."""

    def __init__(self) -> None:
        super().__init__()
        self.table, self.thin, self.square = nn.Embedding(16, 2), nn.Linear(16, 3, bias=False), nn.Linear(16, 16)
        for parameter in self.parameters():
            nn.init.zeros_(parameter)

    def weaken(self, gradient: torch.Tensor) -> None:
        gradient[0] /= 256

    def forward(self, seed: int) -> torch.Tensor:
        draw, loss = torch.Generator().manual_seed(seed), torch.zeros(())
        for parameter in self.parameters():
            gradient = parameter.detach() + torch.randint(-64, 64, parameter.shape, generator=draw) / 64
            self.weaken(gradient)
            loss = loss + (parameter * gradient).sum()
        return loss


class Shapes(Model):
    """Has a stack and two grids. Some of their rows and columns have small gradients."""

    def __init__(self) -> None:
        nn.Module.__init__(self)
        shapes = {"stack": (3, 16, 16), "grid": (1, 4, 48, 48), "grids": (2, 4, 32, 36)}
        for name, shape in shapes.items():
            self.register_parameter(name, nn.Parameter(torch.zeros(shape)))

    def weaken(self, gradient: torch.Tensor) -> None:
        gradient[..., 1::2, :] /= 256


def _count_step(optimizer: torch.optim.Optimizer, *_: Any) -> None:
    """Give SGD a `step` like Adam's. Adam itself rounds differently on some processors."""
    for state in optimizer.state.values():
        state["step"] = state.get("step", 0) + 1


class Training:
    def __init__(self, file: str = "") -> None:
        self.model = self.called = Shapes() if file == "shapes" else Model()
        self._passes = PASSES if file.startswith("accumulated/") else 1
        self._exchanges_each_pass = file.endswith(("exact", "compressed", "two_bits"))
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.125)
        if file == "large_weights":  # as the biases of Pythia's attention
            self.model.square.bias.data[:4] = 8192
            self.optimizer = torch.optim.SGD(self.model.parameters(), lr=2**-7, weight_decay=0.125)
        if self._passes > 1:
            self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.125 / PASSES, momentum=0.5)
            self.optimizer.register_step_post_hook(_count_step)
        self.relaxed: Any = None

    def attach(self, spec: str, is_exchange: bool = False, **options: Any) -> None:
        plan = relaxc.compile(spec)
        self.relaxed = (
            relaxc.Exchange(plan, self.model) if is_exchange else plan.attach(self.model, self.optimizer, **options)
        )

    def train(self, steps: range, rank: int) -> torch.Tensor:
        for step in steps:
            self.optimizer.zero_grad()
            for part in range(1, self._passes):
                with nullcontext() if self._exchanges_each_pass else self.relaxed.no_sync():
                    self.called(100 * step + 10 * part + rank).backward()
            self.called(100 * step + rank).backward()
            if isinstance(self.relaxed, relaxc.Exchange):
                self.relaxed.all_reduce([parameter.grad for parameter in self.model.parameters()])
            self.optimizer.step()
        return nn.utils.parameters_to_vector(self.model.parameters()).detach().clone()

    def checkpoint(self) -> dict[str, Any]:
        parts = {"relaxed": self.relaxed, "model": self.model, "optimizer": self.optimizer}
        torch.save({key: part.state_dict() for key, part in parts.items()}, buffer := io.BytesIO())
        return torch.load(io.BytesIO(buffer.getvalue()), weights_only=True)

    def end(self) -> None:
        self.relaxed.close() if isinstance(self.relaxed, relaxc.Exchange) else self.relaxed.detach()


def read(file: Path) -> list[dict[str, Any]]:
    """Return the checkpoint of each rank, with the weights `later` that the uninterrupted run has after MORE steps."""
    return torch.load(io.BytesIO(lzma.decompress(file.read_bytes())), weights_only=True)


def run_and_save(rank: int, name: str, file: str, is_exchange: bool = False) -> dict[str, Any]:
    """Train, and return this rank's item of the result of `read`."""
    training = Training(file)
    training.attach(SPECS[name], is_exchange)
    training.train(range(SAVED), rank)
    saved = training.checkpoint()
    saved["later"] = training.train(range(SAVED, SAVED + MORE), rank)
    training.end()
    return saved


def _write_run(rank: int, workers: int, folder: Path, store: str) -> None:
    dist.init_process_group("gloo", f"file://{store}", rank=rank, world_size=workers)
    runs = [(name, name, False) for name in SPECS] + [("two_bits", "exchange", True), ("two_bits", "shapes", False)]
    runs += [(name, f"accumulated/{name}", False) for name in SPECS] + [("late_updates", "large_weights", False)]
    for name, file, is_exchange in (run for run in runs if WORKERS[run[0]] == workers):
        saved = run_and_save(rank, name, file, is_exchange)
        dist.all_gather_object(of_ranks := [None] * workers, copy.deepcopy(saved))
        if rank == 0:
            torch.save(of_ranks, buffer := io.BytesIO())
            (folder / f"{file}.pt.xz").write_bytes(lzma.compress(buffer.getvalue()))
    dist.barrier()


def _write_plans(file: Path, scratch: Path) -> None:
    """Write the plans without binaries, and the specs of the library, since any of them may be the spec of a plan."""
    for name, edges in EDGE_FILES.items():
        (scratch / name).write_text("".join(f"{i} {j}\n" for i, j in edges))
    environment = os.environ | {"CXX": "none", "RELAXC_CACHE": str(scratch / "cache")}

    def anonymous(member: tarfile.TarInfo) -> tarfile.TarInfo:
        member.uname = member.gname = ""
        return member

    with tarfile.open(file, "w:xz") as archive:
        for name, spec in PLANS.items():
            command = [sys.executable, "-m", "relaxc", "compile", spec, "-o", name]
            subprocess.run(command, check=True, capture_output=True, cwd=scratch, env=environment)
            archive.add(scratch / name, name, filter=anonymous)
        for spec_file in sorted(Path(relaxc.__file__).parents[1].glob("specs/*.relax")):
            archive.add(spec_file, f"library/{spec_file.name}", filter=anonymous)


if __name__ == "__main__":
    target = Path(sys.argv[1])
    (target / "accumulated").mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory() as temporary:
        for count in set(WORKERS.values()):
            torch.multiprocessing.spawn(_write_run, (count, target, f"{temporary}/store{count}"), count)
        _write_plans(target / "plans.tar.xz", Path(temporary))
