"""A worker of kills.py, with relaxc or with torchft. A step sleeps, as if it waited for an accelerator.

The arguments are the library, the address of its store or lighthouse, the folder of the run, and the number of the
worker. The worker trains until the file `end` in the folder says after which iteration to stop.
"""

import hashlib
import json
import os
import sys
import time
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path
from typing import NamedTuple

import torch
from torch import nn
from torch.distributed import TCPStore

import relaxc

SPEC = "relax gradients { compress = 8bit }"
STEP, PAUSE = 0.1, 5.0
"""Seconds of a step, and until a killed worker is started again."""


class Step(NamedTuple):
    """A line of a worker's log."""

    time: float
    iteration: int
    workers: int
    pid: int


def batch(seed: int) -> tuple[torch.Tensor, torch.Tensor]:
    x = torch.randn(32, 64, generator=torch.Generator().manual_seed(seed))
    rule = torch.randn(64, 3, generator=torch.Generator().manual_seed(1)) / 8
    return x, (x @ rule).sin()


class Task:
    """The model and the files of one worker."""

    def __init__(self, folder: Path, number: int) -> None:
        self._folder, self.number = folder, number
        torch.manual_seed(0)
        self.model = nn.Sequential(nn.Linear(64, 256), nn.Tanh(), nn.Linear(256, 3))
        self.optimizer = torch.optim.AdamW(self.model.parameters(), lr=1e-3)
        self.scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(self.optimizer, 3_000)

    def goes_on(self, iteration: int) -> bool:
        return iteration < int((self._folder / "end").read_text() or 10**9)

    def backward(self, iteration: int) -> None:
        x, y = batch(1000 * iteration + self.number)
        time.sleep(STEP)
        self.optimizer.zero_grad()
        nn.functional.mse_loss(self.model(x), y).backward()

    def log(self, iteration: int, workers: int) -> None:
        with (self._folder / f"{self.number}.jsonl").open("a") as log:
            log.write(json.dumps(Step(time.monotonic(), iteration, workers, os.getpid())) + "\n")

    def save_result(self) -> None:
        """Write a hash of the weights."""
        weights = hashlib.sha256(b"".join(p.detach().numpy().tobytes() for p in self.model.parameters())).hexdigest()
        (self._folder / f"{self.number}.result").write_text(weights)


def with_relaxc(task: Task, address: str) -> None:
    os.environ["LOCAL_RANK"] = str(os.getpid())  # a new name, since a name that fails often has to wait for minutes
    membership = relaxc.membership(address)
    relaxed = relaxc.compile(SPEC).attach(task.model, task.optimizer, membership=membership, state=[task.scheduler])
    while task.goes_on(relaxed.iterations):
        task.backward(relaxed.iterations)
        task.optimizer.step()
        task.scheduler.step()
        task.log(relaxed.iterations, membership.workers)
    relaxed.detach()


def with_torchft(task: Task, address: str) -> None:
    """Gradients are averaged without compression, through the manager of torchft."""
    from torchft import Manager, ProcessGroupGloo

    parts = [task.model, task.optimizer, task.scheduler]
    store = TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    manager = Manager(
        pg=ProcessGroupGloo(timedelta(seconds=10)), state_dict=lambda: [part.state_dict() for part in parts],
        load_state_dict=lambda states: [part.load_state_dict(s) for part, s in zip(parts, states, strict=True)],
        min_replica_size=1, replica_id=str(task.number), rank=0, world_size=1, hostname="127.0.0.1",
        store_addr="127.0.0.1", store_port=store.port, lighthouse_addr=address,
    )  # fmt: skip
    while task.goes_on(manager.current_step()):
        manager.start_quorum()
        task.backward(manager.current_step())
        gradients = [p.grad for p in task.model.parameters()]
        flat = nn.utils.parameters_to_vector(gradients)
        manager.allreduce(flat).wait()
        nn.utils.vector_to_parameters(flat, gradients)
        if manager.should_commit():
            task.optimizer.step()
            task.scheduler.step()
            task.log(manager.current_step(), manager.num_participants())


LIBRARIES: dict[str, Callable[[Task, str], None]] = {"relaxc": with_relaxc, "torchft": with_torchft}


def main(library: str, address: str, folder: str, number: str) -> None:
    if Path(folder, f"{number}.jsonl").exists():  # this process replaces a killed one
        time.sleep(PAUSE)
    torch.set_num_threads(1)
    task = Task(Path(folder), int(number))
    LIBRARIES[library](task, address)
    task.save_result()


if __name__ == "__main__":
    main(*sys.argv[1:])
