"""A worker of `relaxc demo`: its text and batches, the exchanges that are compared, and the training loop."""

import argparse
import gc
import os
import statistics
import sys
import sysconfig
import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from pathlib import Path

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks
from torch.nn.parallel import DistributedDataParallel

import relaxc
from relaxc.resources import folder
from relaxc.tools.demo.events import Began, Ended, Evaluated, Event, Preparing, Settings, Stepped, to_line
from relaxc.tools.demo.model import CharTransformer, parameter_count
from relaxc.tools.hosts.hosts import interface_traffic

Batch = tuple[Tensor, Tensor]


def as_tensor(text: bytes) -> Tensor:
    return torch.frombuffer(bytearray(text), dtype=torch.uint8).long()


def sequences_at(text: Tensor, starts: Tensor, context: int) -> Batch:
    """The sequences at `starts`, and for each character the next one: two tensors [len(starts), context]."""
    positions = starts[:, None] + torch.arange(context + 1)
    characters = text[positions]
    return characters[:, :-1], characters[:, 1:]


def training_batch(text: Tensor, context: int, *, seed: int, step: int, rank: int) -> Batch:
    """A sequence at a random position, which depends on the seed, the step and the rank only."""
    generator = torch.Generator().manual_seed((seed * 1_000_003 + step) * 1_009 + rank)
    return sequences_at(text, torch.randint(len(text) - context - 1, (1,), generator=generator), context)


def held_out_batch(text: Tensor, context: int, *, sequences: int, rank: int, workers: int) -> Batch:
    """This worker's part of `sequences` sequences, which are spread evenly over the held-out text."""
    starts = torch.linspace(0, len(text) - context - 2, sequences).long()
    return sequences_at(text, starts[rank::workers], context)


VOCABULARY = "\n" + "".join(map(chr, range(32, 127)))
"""Newline and printable ASCII. Tabs become spaces, and other characters are left out."""
HELD_OUT_EVERY = 10
_CODE = {ord(c): i for i, c in enumerate(VOCABULARY)}
_TABLE = bytes(_CODE.get(b, 0) for b in range(256))
_DROP = bytes(b for b in range(256) if b not in _CODE)


def files(folder: Path) -> list[Path]:
    """The top modules of the standard library, sorted by name, so that all machines with this Python have one text."""
    return sorted(folder.glob("*.py"), key=lambda path: path.name)


def split(paths: Sequence[Path]) -> tuple[list[Path], list[Path]]:
    """Split the files into training and held-out ones. No file is in both, so held-out text is new to the model."""
    held_out = list(paths[::HELD_OUT_EVERY])
    return [path for path in paths if path not in held_out], held_out


def encode(text: bytes) -> bytes:
    """The number of each character in VOCABULARY, as a byte."""
    return text.replace(b"\r\n", b"\n").replace(b"\t", b"    ").translate(_TABLE, _DROP)


def read(paths: Iterable[Path]) -> bytes:
    return b"".join(encode(path.read_bytes()) for path in paths)


def standard_library() -> tuple[bytes, bytes]:
    """The training text and the held-out text, encoded."""
    train, held_out = split(files(Path(sysconfig.get_paths()["stdlib"])))
    return read(train), read(held_out)


@dataclass(frozen=True)
class Attached:
    """A model that is ready for data-parallel training."""

    forward: Callable[[torch.Tensor], torch.Tensor]
    predicted_bytes: float
    """The bytes that this worker sends in a step, without headers."""
    detach: Callable[[], None]


Attach = Callable[[nn.Module, torch.optim.Optimizer], Attached]


def all_reduce_bytes(elements: int, width: int) -> float:
    """The bytes that a worker sends in an all-reduce with optimal bandwidth: a reduce-scatter and an all-gather."""
    workers = dist.get_world_size()
    return 2 * (workers - 1) / workers * elements * width


def full_precision(model: nn.Module, optimizer: torch.optim.Optimizer) -> Attached:
    parallel = DistributedDataParallel(model, gradient_as_bucket_view=True)
    return Attached(parallel, all_reduce_bytes(parameter_count(model), 4), lambda: None)


def half_precision(model: nn.Module, optimizer: torch.optim.Optimizer) -> Attached:
    parallel = DistributedDataParallel(model, gradient_as_bucket_view=True)
    parallel.register_comm_hook(None, default_hooks.fp16_compress_hook)
    return Attached(parallel, all_reduce_bytes(parameter_count(model), 2), lambda: None)


def quickstart(model: nn.Module, optimizer: torch.optim.Optimizer) -> Attached:
    plan = relaxc.compile(str(folder("specs") / "quickstart.relax"))
    relaxed = plan.attach(model, optimizer)
    return Attached(model, relaxed.stats()["predicted_bytes_per_iteration"], relaxed.detach)


EXCHANGES: dict[str, Attach] = {"ddp": full_precision, "fp16": half_precision, "quickstart": quickstart}


TIMEOUT = timedelta(minutes=5)
WARM_UP_STEPS = 2
Report = Callable[[Event], None]


@dataclass(frozen=True)
class Data:
    train: Tensor
    held_out: Tensor
    rank: int
    workers: int

    def batch(self, settings: Settings, step: int) -> Batch:
        return training_batch(self.train, settings.size.context, seed=settings.seed, step=step, rank=self.rank)

    def evaluation(self, settings: Settings) -> Batch:
        return held_out_batch(
            self.held_out,
            settings.size.context,
            sequences=settings.held_out_sequences,
            rank=self.rank,
            workers=self.workers,
        )


@dataclass
class DemoTraining:
    """One run with a new model. `seconds` has the time of each step, without evaluation."""

    name: str
    settings: Settings
    data: Data
    model: CharTransformer
    optimizer: torch.optim.Optimizer
    attached: Attached
    report: Report
    seconds: list[float] = field(default_factory=list)

    def step(self, step: int) -> None:
        x, y = self.data.batch(self.settings, step)
        start = time.perf_counter()
        for group in self.optimizer.param_groups:
            group["lr"] = self.settings.rate * self.settings.rate_at(step)
        loss = cross_entropy(self.attached.forward(x), y)
        loss.backward()  # type: ignore[no-untyped-call]
        self.optimizer.step()
        self.optimizer.zero_grad()
        self.seconds.append(time.perf_counter() - start)
        self.report(Stepped(self.name, step + 1, sum(self.seconds), loss.item()))

    def evaluate(self, step: int) -> float:
        loss = held_out_loss(self.model, self.data.evaluation(self.settings))
        self.report(Evaluated(self.name, step, sum(self.seconds), loss))
        return loss

    def run(self, target: float | None) -> float:
        """Train for the number of steps in the settings, or longer until the loss is at `target`. Return the last
        loss."""
        best = loss = self.evaluate(0)
        limit = self.settings.steps * (self.settings.overtime if target is not None else 1)
        for step in range(int(limit)):
            self.step(step)
            if self.settings.evaluated_after(step):
                loss = self.evaluate(step + 1)
                best = min(best, loss)
                if step + 1 >= self.settings.steps and (target is None or best <= target):
                    break
        return loss


def cross_entropy(logits: Tensor, targets: Tensor) -> Tensor:
    return nn.functional.cross_entropy(logits.flatten(0, 1), targets.flatten())


def average(value: float) -> float:
    """The mean of `value` over all workers."""
    total = torch.tensor(value, dtype=torch.float64)
    dist.all_reduce(total)
    return total.item() / dist.get_world_size()


def held_out_loss(model: nn.Module, batch: Batch) -> float:
    with torch.no_grad():
        return average(cross_entropy(model(batch[0]), batch[1]).item())


def begin(name: str, settings: Settings, data: Data, report: Report) -> DemoTraining:
    torch.manual_seed(settings.seed)
    model = CharTransformer(settings.size)
    optimizer = torch.optim.AdamW(model.parameters(), lr=settings.rate, betas=(0.9, 0.95), fused=True)
    attached = EXCHANGES[name](model, optimizer)
    return DemoTraining(name, settings, data, model, optimizer, attached, report)


def warm_up(name: str, settings: Settings, data: Data) -> None:
    """Run a few steps that are not timed: the first ones compile kernels and open connections."""
    training = begin(name, settings, data, lambda event: None)
    for step in range(WARM_UP_STEPS):
        training.step(step)
    training.attached.detach()


def compare(name: str, settings: Settings, data: Data, report: Report, target: float | None) -> float:
    """Train with one exchange, and report its events. Return the last held-out loss."""
    training = begin(name, settings, data, report)
    report(Began(name, parameter_count(training.model)))
    average(0.0)  # wait for all workers before the clock starts
    interface = os.environ["GLOO_SOCKET_IFNAME"]
    before = interface_traffic(interface).sent
    loss = training.run(target)
    sent = average((interface_traffic(interface).sent - before) / len(training.seconds))
    shared_by = data.workers if interface == "lo" else 1
    report(
        Ended(name, statistics.median(training.seconds), sent / shared_by, average(training.attached.predicted_bytes))
    )
    training.attached.detach()
    return loss


def train_all(names: list[str], settings: Settings, data: Data, report: Report) -> None:
    """Train with each exchange. All of them warm up first, so that a mistake shows early and all start equal."""
    for name in names:
        report(Preparing(f"warming up {name}"))
        warm_up(name, settings, data)
    target = None
    for name in names:
        gc.collect()
        loss = compare(name, settings, data, report, target)
        target = loss if target is None else target


def reporter(rank: int) -> Report:
    """The function that reports events. Only worker 0 prints them."""
    return (lambda event: print(to_line(event), flush=True)) if rank == 0 else (lambda event: None)


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--settings", required=True)
    parser.add_argument("--exchanges", required=True)
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    dist.init_process_group("gloo", timeout=TIMEOUT)
    rank, workers = dist.get_rank(), dist.get_world_size()
    train, held_out = map(as_tensor, standard_library())
    data = Data(train, held_out, rank, workers)
    train_all(arguments.exchanges.split(","), Settings.from_json(arguments.settings), data, reporter(rank))
    dist.destroy_process_group()
    sys.stdout.flush()


if __name__ == "__main__":
    main()
