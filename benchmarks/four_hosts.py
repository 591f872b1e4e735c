"""Trains a character transformer of 3 million parameters on four hosts, at 100 Mbit/s and 1 Gbit/s.

For each way to exchange it measures the exposed time, which is the time that the exchange adds to a step, and the
held-out loss after the same number of samples.

The ways run in groups, each with the baselines that it is compared with: with all ways in one process, their threads
would take time from each other. In a group they take turns of two periods of steps. The second period is timed, so that
it includes exchanges that the first one started. Times are compared within a round, because the load of the machine
changes from second to second, and the figure is the median over rounds.

Each host always has the same share of one core. A worker that has finished its turn continues to compute without being
timed, until all have finished. Otherwise the others would become faster.
"""

import argparse
import json
import math
import os
import statistics
import sys
import tempfile
import time
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field
from datetime import timedelta
from pathlib import Path

import torch
import torch.distributed as dist
import ways as ways_
from on_hosts import Figure, pin_to_a_core, run_workers, show
from ways import (
    ASYNCHRONOUS,
    BASELINES,
    EVERY_STEP,
    OPTIMIZED,
    PERIOD,
    PERIODIC,
    Make,
    Way,
    asynchronous,
    optimized,
    spec,
    without_exchange,
)

from relaxc.demo.events import Settings
from relaxc.demo.model import CharTransformer
from relaxc.demo.worker import Data, as_tensor, cross_entropy, held_out_loss, standard_library
from relaxc.hosts.hosts import Link, Unavailable, linked_hosts

HOSTS = 4
NETWORKS = ("100Mbps, 100us", "1Gbps, 100us")
NO_EXCHANGE, POWER_SGD, LOCAL = "no exchange", "DDP, PowerSGD rank 4", "post-local SGD"
EVERY_STEP_BASELINES = ("DDP", "DDP, fp16 hook", POWER_SGD)


@dataclass(frozen=True)
class Group:
    """Ways that take turns in one run. Groups with shorter steps have more turns."""

    ways: list[str]
    turns: int = 6


CHOCO = [name for name in (*EVERY_STEP, *OPTIMIZED) if "choco" in name]
MEANS = [name for name in (*EVERY_STEP, *OPTIMIZED) if name not in CHOCO]
GROUPS = {
    "means": Group([NO_EXCHANGE, *EVERY_STEP_BASELINES, *MEANS]),
    "peers": Group([NO_EXCHANGE, POWER_SGD, *CHOCO]),
    "periodic": Group([NO_EXCHANGE, LOCAL, *PERIODIC], turns=12),
    "asynchronous": Group([NO_EXCHANGE, *ASYNCHRONOUS], turns=24),
}
TARGETS = {"every step": 0.5, "periodic": 0.5, "asynchronous": 1.05}
TOLERANCE = 0.02
"""A held-out loss counts as equal if it is at most so many nats higher. Other seeds make as much difference."""


@dataclass
class CoreSharing:
    """Keeps a core busy until all workers have finished a turn. They signal it by files, so that the links stay
    idle."""

    folder: Path
    model: CharTransformer
    """A model that is not trained, for the computation."""
    turns: int = 0

    def compute_until_all_finished(self, settings: Settings, data: Data) -> None:
        (self.folder / f"{self.turns} {dist.get_rank()}").touch()
        while len(list(self.folder.glob(f"{self.turns} *"))) < dist.get_world_size():
            x, y = data.batch(settings, 0)
            cross_entropy(self.model(x), y).backward()  # type: ignore[no-untyped-call]
            self.model.zero_grad()
        self.turns += 1


@dataclass
class Run:
    name: str
    model: CharTransformer
    optimizer: torch.optim.Optimizer
    way: Way
    steps: int = 0
    seconds: list[float] = field(default_factory=list)

    def turn(self, settings: Settings, data: Data, sharing: CoreSharing) -> None:
        """Take two periods of steps, and note the mean time of a step in the second one."""
        dist.barrier()
        for _ in range(PERIOD):
            self.step(settings, data)
        start = time.perf_counter()
        for _ in range(PERIOD):
            self.step(settings, data)
        seconds = (time.perf_counter() - start) / PERIOD
        sharing.compute_until_all_finished(settings, data)
        self.way.pause()
        self.seconds.append(mean_of_workers(seconds))

    def step(self, settings: Settings, data: Data) -> None:
        x, y = data.batch(settings, self.steps)
        for group in self.optimizer.param_groups:
            group["lr"] = settings.rate * settings.rate_at(self.steps)
        cross_entropy(self.way.forward(x), y).backward()  # type: ignore[no-untyped-call]
        self.optimizer.step()
        self.way.after_step()
        self.optimizer.zero_grad()
        self.steps += 1

    def loss(self, settings: Settings, data: Data) -> float:
        with self.way.evaluating():
            return held_out_loss(self.model, data.evaluation(settings))


def mean_of_workers(seconds: float) -> float:
    """The mean over all workers. A single one may have been faster at the cost of the workers that share its core."""
    total = torch.tensor(seconds, dtype=torch.float64)
    dist.all_reduce(total)
    return total.item() / dist.get_world_size()


def start_run(name: str, make: Make, settings: Settings) -> Run:
    torch.manual_seed(settings.seed)
    model = CharTransformer(settings.size)
    optimizer = torch.optim.AdamW(model.parameters(), lr=settings.rate, betas=(0.9, 0.95), fused=False)
    return Run(name, model, optimizer, make(model, optimizer))


def ways() -> dict[str, Make]:
    makes = ((spec, EVERY_STEP), (optimized, OPTIMIZED), (spec, PERIODIC), (asynchronous, ASYNCHRONOUS))
    of_specs = {name: make(text) for make, specs in makes for name, text in specs.items()}
    return {NO_EXCHANGE: without_exchange, **BASELINES, **of_specs}


@dataclass(frozen=True)
class Result:
    """The seconds of a step in each round, and the held-out loss at the end."""

    seconds: list[float]
    loss: float


Results = dict[str, Result]


def measure(data: Data, names: list[str], turns: int, folder: Path) -> Results:
    settings = Settings(steps=2 * turns * PERIOD)
    sharing = CoreSharing(folder, CharTransformer(settings.size))
    runs = [start_run(name, make, settings) for name, make in ways().items() if name in names]
    for turn in range(turns):
        for run in runs:
            run.turn(settings, data, sharing)
            print(f"turn {turn} of {run.name}", flush=True)  # a worker without output for a long time counts as failed
    results = {}
    for run in runs:
        loss = run.loss(settings, data)
        results[run.name] = Result(run.seconds[1:], loss)
        run.way.stop()
    return results


def worker(names: list[str], turns: int, folder: Path) -> None:
    pin_to_a_core(int(os.environ["RANK"]))
    torch.set_num_threads(1)
    dist.init_process_group("gloo", timeout=timedelta(minutes=5))
    train, held_out = map(as_tensor, standard_library())
    results = measure(Data(train, held_out, dist.get_rank(), dist.get_world_size()), names, turns, folder)
    if dist.get_rank() == 0:
        print(json.dumps({name: asdict(result) for name, result in results.items()}), flush=True)
    dist.destroy_process_group()


def rounds(results: Results, name: str, other: str) -> list[tuple[float, float]]:
    return list(zip(results[name].seconds, results[other].seconds, strict=True))


def exposed(results: Results, name: str) -> float:
    """The exposed seconds of a step, 0 or more."""
    differences = (mine - without for mine, without in rounds(results, name, NO_EXCHANGE))
    return max(statistics.median(differences), 0.0)


def relative_step(results: Results, name: str) -> float:
    """The time of a step relative to one without an exchange."""
    return statistics.median(mine / without for mine, without in rounds(results, name, NO_EXCHANGE))


def relative_exposed(results: Results, name: str, baseline: str) -> float:
    return exposed(results, name) / exposed(results, baseline)


def every_step(groups: Sequence[Results], baseline: str, at: str) -> Figure:
    """The best of the specs that train as well as the baseline. Each is compared with the baseline in its own
    group."""
    ratios = [
        (relative_exposed(results, name, baseline), name)
        for results in groups
        for name in (*EVERY_STEP, *OPTIMIZED)
        if name in results and baseline in results and results[name].loss <= results[baseline].loss + TOLERANCE
    ]
    ratio, name = min(ratios, default=(math.inf, "no spec trains as well"))
    return Figure(f"{name}: exposed time / {baseline} {at}", TARGETS["every step"], ratio, True)


def figures(network: str, groups: Sequence[Results]) -> list[Figure]:
    at = f"at {network}"
    measured = [baseline for baseline in EVERY_STEP_BASELINES if any(baseline in results for results in groups)]
    all_figures = [every_step(groups, baseline, at) for baseline in measured]
    for results in groups:
        all_figures += of_group(results, at)
    return all_figures


def of_group(results: Results, at: str) -> list[Figure]:
    periodic = [
        Figure(
            f"{n}: exposed time / post-local SGD {at}", TARGETS["periodic"], relative_exposed(results, n, LOCAL), True
        )
        for n in PERIODIC
        if n in results and LOCAL in results
    ]
    asynchronous_ = [
        Figure(f"{n}: time of a step / without an exchange {at}", TARGETS["asynchronous"],
               relative_step(results, n), True)
        for n in ASYNCHRONOUS
        if n in results
    ]  # fmt: skip
    return periodic + asynchronous_


def print_results(network: str, results: Results) -> None:
    base = statistics.median(results[NO_EXCHANGE].seconds)
    print(f"{network}  a step without an exchange takes {1000 * base:.0f} ms")
    for name, result in results.items():
        share = exposed(results, name) / base
        print(f"{network}  {name:<30} exposed {share:6.2f} steps   held-out loss {result.loss:.3f}")


def on_hosts(network: str, names: list[str], turns: int) -> Results:
    with linked_hosts(HOSTS, Link.parse(network)) as hosts, tempfile.TemporaryDirectory() as folder:
        settings = ["--turns", str(turns), "--network", network, "--folder", folder]
        results = run_workers(hosts, __file__, ["--ways", ";".join(names), *settings])
        return {name: Result(**result) for name, result in results.items()}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--json", action="store_true")
    parser.add_argument(
        "--networks", default="; ".join(NETWORKS), help='separated by ;, such as "200Mbps, 25ms, 0.02%%"'
    )
    parser.add_argument("--groups", default=",".join(GROUPS))
    parser.add_argument(
        "--ways", default="", help="a single group of these ways, separated by ;. One must be 'no exchange'"
    )
    parser.add_argument("--turns", type=int, help="number of turns of 16 steps, 2 or more; the first is not counted")
    parser.add_argument("--worker", action="store_true", help=argparse.SUPPRESS)
    parser.add_argument("--network", help=argparse.SUPPRESS)
    parser.add_argument("--folder", type=Path, help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.worker:
        ways_.network = arguments.network
        worker(arguments.ways.split(";"), arguments.turns, arguments.folder)
        return 0
    if arguments.turns is not None and arguments.turns < 2:
        parser.error("--turns must be 2 or more, since the first is not counted")
    custom = [Group(arguments.ways.split(";"))] if arguments.ways else []
    groups = custom or [GROUPS[name] for name in arguments.groups.split(",")]
    all_figures: list[Figure] = []
    try:
        for network in map(str.strip, arguments.networks.split(";")):
            all_results = [on_hosts(network, group.ways, arguments.turns or group.turns) for group in groups]
            if not arguments.json:
                for results in all_results:
                    print_results(network, results)
            all_figures += figures(network, all_results)
    except Unavailable as error:
        sys.exit(f"this machine can't create hosts, so nothing was measured: {error}")
    return show(all_figures, arguments.json)


if __name__ == "__main__":
    sys.exit(main())
