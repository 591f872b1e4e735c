"""Compares `compress = auto` with each fixed codec and with none, on two hosts with one core each.

The run first measures its network, and compiles a plan for it with each setting. Both workers load these plans. The
plans take turns of a few iterations, so that other programs on the machine slow down all of them alike. A figure is the
median over rounds of the ratio of two plans' times in the same round. The codecs that `auto` chose are printed, too.
"""

import json
import re
import shutil
import statistics
import sys
import tempfile
from datetime import timedelta
from pathlib import Path

import torch
import torch.distributed as dist
from on_hosts import Figure, main, pin_to_a_core, run_workers
from predicted import Run, Task, measured_network, seconds_of, tasks, training

import relaxc
from relaxc.cli.main import status
from relaxc.compiler.check.rewrite import CODECS
from relaxc.hosts.hosts import Link, linked_hosts
from relaxc.planner.cost.network_file import write_network

HOSTS = 2
RATES = (100, 1000)
ROUNDS = 31
LEAD, WINDOW = 1, 3
"""Iterations of a turn. The first ones are not timed, because no exchange is in flight when they start."""
AUTO, NONE = "auto", "none"
PROGRAM = "program.relax"
SAMPLES = {"mlp": "f32[768,768]", "transformer": "i64[4,64]<64"}
TO_BEST, TO_NONE = 1.05, 1.03
"""Targets for the time of `auto`, relative to the best fixed codec and to none."""


def spec(codec: str) -> str:
    return f"relax gradients {{ compress = {codec} }}"


def compile_plans(name: str, folder: Path, network: Path) -> None:
    """Rank 0 compiles a plan for each setting of `compress`, and the others wait."""
    if dist.get_rank() == 0:
        for codec in (AUTO, *CODECS):
            text = folder / f"{codec}.relax"
            text.write_text(spec(codec))
            model = ["--model", f"predicted:{name}", "--sample", SAMPLES[name]]
            target = ["--network", str(network), "--workers", str(HOSTS), "-o", str(folder / codec)]
            assert status(["compile", str(text), *model, *target]) == 0
    dist.barrier()


def attach(codec: str, folder: Path, task: Task) -> Run:
    torch.manual_seed(0)
    model = task.make()
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-3)
    relaxed = relaxc.load(folder).attach(model, optimizer)
    return Run(codec, training(model, optimizer, task.sample), relaxed)


def seconds_by_codec(task: Task, folder: Path) -> dict[str, list[float]]:
    """The seconds of one iteration in each round."""
    runs = [attach(codec, folder / codec, task) for codec in (AUTO, *CODECS)]
    for round_ in range(ROUNDS + 1):
        first = round_ % len(runs)  # each round starts with another plan
        for run in runs[first:] + runs[:first]:
            run.windows.append(seconds_of(run, LEAD, WINDOW))
        print(f"round {round_}", flush=True)  # a worker without output for a long time counts as failed
    for run in runs:
        run.relaxed.detach()
    return {run.spec: run.windows[1:] for run in runs}  # the first round warms up


def ratio(seconds: list[float], others: list[float]) -> float:
    return statistics.median(mine / other for mine, other in zip(seconds, others, strict=True))


def chosen_exchanges(folder: Path) -> str:
    """The different exchanges in the program of a plan."""
    text = (folder / PROGRAM).read_text()
    return "; ".join(dict.fromkeys(re.findall(r"mean\((.*)\)", text)))


def worker() -> None:
    torch.set_num_threads(1)
    dist.init_process_group("gloo", timeout=timedelta(minutes=5))
    pin_to_a_core(dist.get_rank())
    network = measured_network([spec(codec) for codec in CODECS if codec != NONE])
    results = {}
    for name, task in tasks(stand_in=False).items():
        shared: list[str | None] = [tempfile.mkdtemp() if dist.get_rank() == 0 else None]
        dist.broadcast_object_list(shared)
        folder = Path(shared[0] or "")
        if dist.get_rank() == 0:
            write_network(folder / "network.json", network)
        compile_plans(name, folder, folder / "network.json")
        results[name] = {"seconds": seconds_by_codec(task, folder), "chosen": chosen_exchanges(folder / AUTO)}
        dist.barrier()
        if dist.get_rank() == 0:
            shutil.rmtree(folder)
    if dist.get_rank() == 0:
        print(json.dumps(results), flush=True)
    dist.destroy_process_group()


def figures() -> list[Figure]:
    all_figures = []
    for megabits in RATES:
        with linked_hosts(HOSTS, Link(megabits)) as hosts:
            results = run_workers(hosts, __file__, [])
        for name, result in results.items():
            all_figures += figures_of(f"{name} at {megabits} Mbit/s", result["seconds"], result["chosen"])
    return all_figures


def figures_of(setting: str, seconds: dict[str, list[float]], exchanges: str) -> list[Figure]:
    to_none = {codec: ratio(times, seconds[NONE]) for codec, times in seconds.items()}
    best = min(CODECS, key=lambda codec: to_none[codec])
    print(f"{setting}: " + "  ".join(f"{codec} {relative:.3f}" for codec, relative in to_none.items()))
    print(f"  auto chose {exchanges}")
    return [
        Figure(
            f"time with auto / best fixed codec ({best}), {setting}", TO_BEST, ratio(seconds[AUTO], seconds[best]), True
        ),
        Figure(f"time with auto / no codec, {setting}", TO_NONE, to_none[AUTO], True),
    ]


if __name__ == "__main__":
    sys.exit(main(__doc__, worker, figures))
