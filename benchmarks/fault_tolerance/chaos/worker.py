"""A worker of the chaos benchmark: an ordinary loop that logs each iteration, and injects faults when it is told to."""

import hashlib
import json
import math
import os
import sys
import time
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from types import FrameType
from typing import Any, NamedTuple

import torch
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor

import relaxc
from benchmarks.fault_tolerance.chaos import task
from relaxc.tools.hosts import in_host
from relaxc.worker.state.tensor_entries import entries

LOOP_FOLDERS = tuple(str(Path(relaxc.__file__).parent / name) for name in ("attach", "worker", "comm", "elastic"))
"""A signal can interrupt the calls of the functions in these folders."""
SAVE_EVERY = 200


@dataclass(frozen=True)
class Settings:
    """The arguments of one process."""

    case: task.Case
    folder: Path
    store: str
    seed: int
    planned_iterations: int
    """The length of the schedule of the learning rate."""
    attempt: int = 0
    """How often the whole run has started again. Each attempt counts its views from 1."""
    host: int = 0
    shard: int = 0
    replica_port: int = 0
    """The port on which the shards of a member meet."""
    difference: str = ""
    """How this process differs from the run: `spec`, `model`, `optimizer`, `groups` or `loopback`."""
    first_order: tuple[Any, ...] = ()
    """An order that the process carries out before it joins."""


class Row(NamedTuple):
    """The state of one process after one iteration."""

    time: float
    pid: int
    host: int
    shard: int
    attempt: int
    view: int
    workers: int
    iteration: int
    digest: str
    """A hash of the values that must be equal on all members."""
    finite: bool
    lr: float
    balance: float
    """This worker's term of a sum that `choco` keeps at 0."""
    threads: int
    files: int
    megabytes: float


def resources() -> tuple[int, int, float]:
    """Return this process's threads, open files, and megabytes of resident memory."""
    pages = int(Path("/proc/self/statm").read_text().split()[1])
    threads, files = (len(os.listdir(f"/proc/self/{name}")) for name in ("task", "fd"))  # noqa: PTH208 - faster
    return threads, files, pages * os.sysconf("SC_PAGE_SIZE") / 1e6


def _local(tensor: torch.Tensor) -> torch.Tensor:
    return tensor.detach().to_local() if isinstance(tensor, DTensor) else tensor.detach()


def _digest(tensors: Iterable[torch.Tensor]) -> str:
    return hashlib.sha256(b"".join(tensor.numpy().tobytes() for tensor in tensors)).hexdigest()[:12]


def _make_optimizer(model: torch.nn.Module, difference: str) -> torch.optim.Optimizer:
    parameters = list(model.parameters())
    groups = [parameters[::2], parameters[1::2]] if difference == "groups" else [parameters]
    kind = torch.optim.RAdam if difference == "optimizer" else torch.optim.AdamW
    return kind([{"params": group} for group in groups], lr=3e-3, weight_decay=0.01)


class Worker:
    """The objects of the training loop. Each method `order_NAME` is an order that the cluster can give."""

    def __init__(self, settings: Settings) -> None:
        self._settings, self._loss_factor, self._leaves = settings, 1.0, False
        self._membership = relaxc.membership(
            settings.store, min_workers=settings.case.members // 2, heartbeat_timeout=task.HEARTBEAT_TIMEOUT,
            timeout=task.TIMEOUT, sharded=settings.case.shards > 1,
        )  # fmt: skip
        torch.manual_seed(settings.seed)
        self._model = task.make_model(task.WIDTH + (settings.difference == "model"))
        if settings.case.shards > 1:
            for module in (*self._model[::2], self._model):
                fully_shard(module)
        self._optimizer = _make_optimizer(self._model, settings.difference)
        self._scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(self._optimizer, settings.planned_iterations)
        plan = relaxc.compile("bytegrad" if settings.difference == "spec" else settings.case.spec)
        if settings.first_order:
            self._carry_out(*settings.first_order)
        self._saved = self._model, self._optimizer, self._scheduler
        if not settings.difference:
            self._load()
        self._relaxed = plan.attach(self._model, self._optimizer, membership=self._membership, state=[self._scheduler])

    def _load(self) -> None:
        """Load the newest checkpoint that all shards of this host have written."""
        settings = self._settings
        folders = sorted(settings.folder.glob(f"checkpoint.{settings.host}.*"))
        if complete := [folder for folder in folders if len(list(folder.glob("*.pt"))) == settings.case.shards]:
            for item, state in zip(self._saved, torch.load(complete[-1] / f"{settings.shard}.pt"), strict=True):
                item.load_state_dict(state)

    def _save(self) -> None:
        """Write this process's file under another name first, since the process may be killed at any time."""
        settings = self._settings
        folder = settings.folder / f"checkpoint.{settings.host}.{self._relaxed.iterations:09d}"
        folder.mkdir(exist_ok=True)
        torch.save([item.state_dict() for item in self._saved], partial := folder / f"{settings.shard}.partial")
        partial.replace(partial.with_suffix(".pt"))

    def train(self) -> None:
        folder, relaxed = self._settings.folder, self._relaxed
        order = folder / f"{os.getpid()}.order"
        with (folder / f"{self._settings.host}.{self._settings.shard}.rows").open("a", buffering=1) as log:
            while not self._leaves and relaxed.iterations < int((folder / "end").read_text() or 10**9):
                if order.exists():
                    words = json.loads(order.read_text())
                    order.unlink()
                    self._carry_out(*words)
                aborted = self._membership.aborted_steps
                self._step()
                if self._membership.aborted_steps == aborted:
                    log.write(json.dumps(self._observe()) + "\n")
                if relaxed.every(SAVE_EVERY):
                    self._save()
        relaxed.detach()

    def _step(self) -> None:
        settings, membership = self._settings, self._membership
        x, y = task.batch(settings.seed, self._relaxed.iterations)
        shards = settings.case.shards
        own = slice(membership.rank * shards + settings.shard, None, membership.workers * shards)
        loss = torch.nn.functional.mse_loss(self._model(x[own]), y[own])
        time.sleep(task.STEP)
        (loss * self._loss_factor).backward()
        self._optimizer.step()
        self._scheduler.step()
        self._optimizer.zero_grad()
        self._loss_factor = 1.0

    def _states(self, name: str) -> list[torch.Tensor]:
        """Return the weights, or a state of the spec. They are read directly, so that reading changes no timing."""
        if name == "weights":
            return [_local(parameter) for parameter in self._model.parameters()]
        connection = self._relaxed._worker.connection  # noqa: SLF001 - state_dict() would wait for exchanges
        return [entry.unscaled() for entry in entries(connection) if entry.key.startswith(f"state/{name}/")]

    def _observe(self) -> Row:
        settings, iteration = self._settings, self._relaxed.iterations
        seen, around = (sum(t.double().sum().item() for t in self._states(name)) for name in ("seen", "around"))
        threads, files, megabytes = resources()
        return Row(
            time.monotonic(), os.getpid(), settings.host, settings.shard, settings.attempt,
            self._membership.view.number, self._membership.workers, iteration,
            digest=_digest(tensor for name in settings.case.equal for tensor in self._states(name)),
            finite=math.isfinite(sum(weights.sum().item() for weights in self._states("weights"))),
            lr=self._optimizer.param_groups[0]["lr"], balance=around - seen,
            threads=threads, files=files, megabytes=megabytes,
        )  # fmt: skip

    def _carry_out(self, name: str, *arguments: Any) -> None:
        print(f"{time.monotonic():.2f} order: {name} {arguments}", flush=True)
        getattr(self, f"order_{name}")(*arguments)

    def order_hang(self, seconds: float) -> None:
        time.sleep(seconds)

    def order_leave(self) -> None:
        self._leaves = True

    def order_nan(self) -> None:
        self._loss_factor = math.nan

    def order_flip_bit(self) -> None:
        """Flip one bit of a value that must be equal on all members, as faulty memory does."""
        self._states(self._settings.case.equal[0])[0].numpy().reshape(-1).view("int32")[0] ^= 1 << 20

    def order_signal(self, number: int, calls: int, first: str = "") -> None:
        """Send this process a signal after some calls of relaxc's functions, counted from a call of `first`."""
        remaining = None if first else calls

        def count(frame: FrameType, event: str, _: object) -> None:
            nonlocal remaining
            code = frame.f_code
            if event != "call" or not code.co_filename.startswith(LOOP_FOLDERS):
                return
            if remaining is None:
                remaining = calls if code.co_qualname == first else None
            elif (remaining := remaining - 1) <= 0:
                sys.setprofile(None)
                print(f"{time.monotonic():.2f} signal {number} in {code.co_qualname}", flush=True)
                os.kill(os.getpid(), number)

        sys.setprofile(count)


def enter_host(namespaces: list[str], log: Path) -> None:
    """Move a new process to its host, and send its output to a file."""
    parent = os.getppid()
    for path in namespaces:
        in_host.enter(path)
    in_host.die_with(parent)
    with log.open("a") as file:
        os.dup2(file.fileno(), 1)
        os.dup2(file.fileno(), 2)


def main(settings: Settings, namespaces: list[str]) -> None:
    enter_host(namespaces, settings.folder / f"{settings.host}.{settings.shard}.log")
    print(f"{time.monotonic():.2f} process {os.getpid()} starts {settings.difference}", flush=True)
    os.environ["GLOO_SOCKET_IFNAME"] = "lo" if settings.difference == "loopback" else "eth0"
    os.environ["LOCAL_RANK"] = str(os.getpid())  # a new name avoids the back-off for workers that fail often
    os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=str(settings.replica_port))
    os.environ.update(RANK=str(settings.shard), WORLD_SIZE=str(settings.case.shards))
    Worker(settings).train()
