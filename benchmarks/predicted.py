"""Compares predicted with measured iterations, for six specs on two models at 100 Mbit/s and 1 Gbit/s.

Two hosts with one core each run a real model. Four hosts would share the cores of this machine, so their model sleeps
for as long as it would compute.

The run measures all inputs of the prediction: the profile of the model, the link, an all-reduce, and the cost of each
codec. The specs and a loop without an exchange take turns of a few iterations. The profile is scaled to that loop,
because other programs slow the machine down by more than the allowed error. A measured time is the median over the
turns.
"""

import argparse
import json
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from on_hosts import Figure, pin_to_a_core, run_workers, show
from overlap import exchanging
from stand_in import StandIn
from torch import nn

import relaxc
from relaxc.demo.events import Size
from relaxc.demo.model import CharTransformer
from relaxc.hosts.hosts import Link, Unavailable, linked_hosts
from relaxc.planner.cost.network import CodecCost, LinearCost, Network
from relaxc.planner.predict.forecast import predict
from relaxc.planner.profile.profile import Profile
from relaxc.planner.profile.tracer import trace
from relaxc.probe.links import cpu_seconds_per_message, ring_message
from relaxc.probe.network import fit
from relaxc.schedule.timeline import read_timeline

RATES = (100, 1000)
SPECS = ("allreduce", "bytegrad", "quickstart", "delayed_sgd", "dpsgd", "local_sgd")
ROUNDS = 5
LEAD, WINDOW = 2, 4
"""Iterations of a turn. The first ones are not timed, because the exchanges that were in flight have completed
meanwhile."""
PERIOD = {"local_sgd": 8}
"""For these specs both parts of a turn last one period, so that each timed part has one exchange."""
MEDIAN, WORST = 0.15, 0.30
"""Targets for the relative error."""
MESSAGES = (1 << 10, 16 << 10, 144 << 10, 1 << 20)
WIRE_SECONDS = 4.0
TIMES = 7
SUMS = (4 << 10, 256 << 10, 4 << 20)
BURST = 4 << 20
"""Bytes that are sent without a pause to measure a link. The limiter lets the first 80 KB after a pause pass at
once."""
CODEC_ELEMENTS = 1 << 20
"""Elements of the tensor with which a codec is measured."""


@dataclass(frozen=True)
class Task:
    make: Callable[[], nn.Module]
    sample: tuple[torch.Tensor, ...]


def mlp() -> nn.Module:
    return nn.Sequential(*(nn.Linear(768, 768) for _ in range(4)))


def transformer() -> nn.Module:
    return CharTransformer(Size(width=192, layers=4))


def tasks(stand_in: bool) -> dict[str, Task]:
    if stand_in:
        return {
            "mlp": Task(lambda: StandIn([768 * 768] * 4, 0.05, 0.10), (torch.zeros(1),)),
            "transformer": Task(lambda: StandIn([192 * 192 * 4] * 12, 0.07, 0.14), (torch.zeros(1),)),
        }
    characters = torch.randint(0, 64, (4, 64))
    return {"mlp": Task(mlp, (torch.randn(768, 768),)), "transformer": Task(transformer, (characters,))}


# --- inputs of the prediction


def linear_cost(sizes: Sequence[int], seconds: Sequence[float]) -> LinearCost:
    """Take the slope between the two largest sizes, which noise and bursts change least, and the smallest offset."""
    slope = (seconds[-1] - seconds[-2]) / (sizes[-1] - sizes[-2])
    return LinearCost(max(min(t - slope * n for n, t in zip(sizes, seconds, strict=True)), 0.0), slope)


def median_of(times: int, size: int, job: Callable[[int], object]) -> float:
    """The seconds of one job, measured with as many in a row as a burst has, at most 64."""
    count = max(1, min(64, BURST // size))
    seconds = []
    for _ in range(times):
        dist.barrier()
        job(size)  # uses up the limiter's burst
        start = time.perf_counter()
        for _ in range(count):
            job(size)
        seconds.append((time.perf_counter() - start) / count)
    return statistics.median(seconds)


def add_up(size: int) -> None:
    dist.all_reduce(torch.zeros(size // 4))


def measured_network(specs: Sequence[str]) -> Network:
    link = linear_cost(MESSAGES, [median_of(TIMES, size, ring_message) for size in MESSAGES])
    sums = [median_of(TIMES, size, add_up) for size in SUMS]
    codecs: dict[str, CodecCost] = {}
    for spec in specs:
        codecs |= measured_codecs(spec)
    wire = fit(cpu_seconds_per_message(WIRE_SECONDS)).line
    return Network(link, codec_costs=codecs, reduce=linear_cost(SUMS, sums), source="measured", wire=wire)


def measured_codecs(spec: str) -> dict[str, CodecCost]:
    """The cost of encoding and decoding an element, from the profile of an exchange without a model."""
    plan = relaxc.compile(spec)
    gradients = [b.gradient for b in plan.manifest.bodies if b.gradient is not None]
    codecs = [g.exchange.codec for g in gradients if g.exchange.codec is not None]
    if not codecs:
        return {}
    model = nn.ParameterList([nn.Parameter(torch.randn(CODEC_ELEMENTS, 1))])
    optimizer = torch.optim.SGD(model.parameters(), lr=0.0)
    attached = nn.Module()
    attached.held = model
    relaxed = plan.attach(attached, optimizer)
    iterate = exchanging(attached, optimizer)
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder) / "codec.json"
        iterate()
        with relaxed.profile(path, iterations=5, rank=dist.get_rank()):
            for _ in range(6):
                run_empty_forward(attached)
                iterate()
        spans = read_timeline(path).timeline.spans
    relaxed.detach()
    encode, decode = (
        sum(s.end - s.start for s in spans if s.label == label) / CODEC_ELEMENTS for label in ("encode", "decode")
    )
    return {codecs[0].text: CodecCost(LinearCost(2e-6, encode), LinearCost(2e-6, decode))}


def run_empty_forward(model: nn.Module) -> None:
    """Call the forward of the attached module, which starts an iteration."""
    model.forward = lambda: None
    model()


# --- iterations


@dataclass
class Run:
    spec: str
    iterate: Callable[[], None]
    relaxed: Any
    windows: list[float] = field(default_factory=list)


def training(
    model: nn.Module, optimizer: torch.optim.Optimizer, sample: tuple[torch.Tensor, ...]
) -> Callable[[], None]:
    def iterate() -> None:
        model(*sample).float().mean().backward()
        optimizer.step()
        optimizer.zero_grad()

    return iterate


def attach(spec: str, task: Task) -> Run:
    torch.manual_seed(0)
    model = task.make()
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-3)
    relaxed = relaxc.compile(spec).attach(model, optimizer) if spec != "alone" else None
    return Run(spec, training(model, optimizer, task.sample), relaxed)


def measure(task: Task, specs: Sequence[str], rounds: int) -> dict[str, float]:
    """The seconds of an iteration for each spec, and without an exchange (`alone`)."""
    runs = [attach(spec, task) for spec in ("alone", *specs)]
    for _ in range(rounds + 1):
        for run in runs:
            period = PERIOD.get(run.spec)
            run.windows.append(seconds_of(run, period, period) if period else seconds_of(run))
    for run in runs:
        if run.relaxed is not None:
            run.relaxed.detach()
    return {run.spec: statistics.median(run.windows[1:]) for run in runs}  # the first turn warms up


def seconds_of(run: Run, lead: int = LEAD, count: int = WINDOW) -> float:
    """The mean seconds of the timed iterations of a turn."""
    dist.barrier()
    for _ in range(lead):
        run.iterate()
    start = time.perf_counter()
    for _ in range(count):
        run.iterate()
    return (time.perf_counter() - start) / count


def profiled(task: Task) -> Profile:
    """Profile the model on all workers at the same time, because they also train at the same time."""
    dist.barrier()
    return trace(task.make(), task.sample, loss=lambda out: out.float().mean())


def worker(specs: list[str], rounds: int, stand_in: bool) -> None:
    torch.set_num_threads(1)
    dist.init_process_group("gloo", timeout=timedelta(minutes=5))
    if not stand_in:
        pin_to_a_core(dist.get_rank())
    network = measured_network(specs)
    results: dict[str, Any] = {"network": [network.link.fixed, network.link.each]}
    for name, task in tasks(stand_in).items():
        profile = profiled(task)
        seconds = measure(task, specs, rounds)
        plans = {spec: relaxc.compile(spec).manifest for spec in specs}
        cores_per_host = 2 if stand_in else 1
        base = profile.scaled_to(seconds["alone"])
        predicted = {spec: predict(plan, base, network, dist.get_world_size(), cores=cores_per_host).iteration
                     for spec, plan in plans.items()}  # fmt: skip
        results[name] = {"measured": seconds, "predicted": predicted, "traced": profile.iteration}
    if dist.get_rank() == 0:
        print(json.dumps(results), flush=True)
    dist.destroy_process_group()


# --- figures


@dataclass(frozen=True)
class Setting:
    hosts: int
    megabits: int
    stand_in: bool

    @property
    def name(self) -> str:
        name = "four hosts that sleep instead of computing" if self.stand_in else "two hosts"
        return f"{name}, {self.megabits} Mbit/s"


def print_errors(setting: Setting, results: dict[str, Any]) -> list[float]:
    """Print a line for each spec, and return the relative errors."""
    errors = []
    for task in ("mlp", "transformer"):
        result = results[task]
        latency, seconds_per_byte = results["network"]
        times = f"without an exchange {result['measured']['alone'] * 1e3:.1f} ms, profile {result['traced'] * 1e3:.1f}"
        print(f"{setting.name} ({latency * 1e6:.0f} us, {1e-6 / seconds_per_byte:.1f} MB/s), {task}: {times}")
        for spec, predicted in result["predicted"].items():
            measured = result["measured"][spec]
            errors.append(abs(predicted - measured) / measured)
            print(
                f"  {spec:<12} measured {measured * 1e3:8.1f} ms  predicted {predicted * 1e3:8.1f}  {errors[-1]:5.0%}"
            )
    return errors


def figures(settings: Sequence[Setting], arguments: Sequence[str]) -> list[Figure]:
    all_figures = []
    for setting in settings:
        options = [*arguments, *(["--stand-in"] if setting.stand_in else [])]
        with linked_hosts(setting.hosts, Link(setting.megabits)) as hosts:
            errors = print_errors(setting, run_workers(hosts, __file__, options))
        all_figures.append(Figure(f"median error, {setting.name}", MEDIAN, statistics.median(errors), True))
        all_figures.append(Figure(f"largest error, {setting.name}", WORST, max(errors), True))
    return all_figures


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--rates", default=",".join(map(str, RATES)))
    parser.add_argument("--specs", default=",".join(SPECS))
    parser.add_argument("--rounds", type=int, default=ROUNDS)
    parser.add_argument("--hosts", default="2,4")
    parser.add_argument("--stand-in", action="store_true", help=argparse.SUPPRESS)
    parser.add_argument("--worker", action="store_true", help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.worker:
        worker(arguments.specs.split(","), arguments.rounds, arguments.stand_in)
        return 0
    settings = [Setting(hosts, rate, hosts == 4) for hosts in map(int, arguments.hosts.split(","))
                for rate in map(int, arguments.rates.split(","))]  # fmt: skip
    try:
        all_figures = figures(settings, ["--specs", arguments.specs, "--rounds", str(arguments.rounds)])
    except Unavailable as error:
        sys.exit(f"this machine can't create hosts, so nothing was measured: {error}")
    return show(all_figures, arguments.json)


if __name__ == "__main__":
    sys.exit(main())
