"""Trains to DDP's held-out loss by the clock, on four emulated hosts: DDP, the pick of `relaxc tune` and its rivals.

`python -m benchmarks.quality.clock` runs the trainings that clock.json lacks, and prints the targets. Run it on a quiet
machine. A plan's schedule has as many steps as its measured efficiency asks for. If the loss is still too high then,
training goes on at the last learning rate. Evaluations are not timed.
"""

import json
import math
import sys
import time
from contextlib import nullcontext
from functools import partial

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

import relaxc
from benchmarks.on_hosts import Figure, show
from benchmarks.quality.results import FOLDER, hash_of, saved
from benchmarks.quality.tasks import profile_of
from benchmarks.quality.training import DDP, STEPS, Run, Trainer
from benchmarks.quality.workers import on_workers
from relaxc.planner.cost.network_text import parse_network
from relaxc.planner.search.candidates import Target
from relaxc.planner.search.measurements import shipped
from relaxc.planner.search.suggestions import suggest

TIMES = FOLDER / "clock.json"
NETWORKS = ("1Gbps, 200us", "100Mbps, 1ms", "20Mbps, 25ms")
TASK, WORKERS, RIVALS = "gpt", 4, 3
EVALUATE_EVERY, MOST_STEPS = 25, 3 * STEPS
TOLERANCE = 0.001
"""DDP and `allreduce` add in different orders, so their losses may differ by this much."""


def seconds_to_loss(run: Run, plan: "relaxc.Plan | None", goal: float) -> dict[str, float]:
    """Train on this worker until the held-out loss is `goal`, with DistributedDataParallel if there is no plan."""
    trainer, seconds = Trainer(run), 0.0
    if plan is None:
        trainer.module = DistributedDataParallel(trainer.model)
    relaxed = plan and plan.attach(trainer.model, trainer.optimizer)
    done = 0
    for end in range(run.steps, MOST_STEPS, EVALUATE_EVERY):
        dist.barrier()
        start = time.perf_counter()
        for step in range(done, end):
            trainer.step(step)
        seconds, done = seconds + time.perf_counter() - start, end
        with relaxed.consensus() if relaxed else nullcontext():
            loss = trainer.held_out_loss()
        if loss <= goal + TOLERANCE:
            break
    if relaxed:
        relaxed.detach()
    return {"steps": done, "loss": round(loss, 4), "seconds": round(seconds, 1)}


def contenders(network: str) -> dict[str, str]:
    """The text of tune's pick and of its nearest rivals, by name. The pick is the first."""
    ranking = suggest(Target(profile_of(TASK), parse_network(network), WORKERS, cores=1, steps=STEPS))
    rivals = [row for row in ranking.by_time if row is not ranking.pick and row.name != DDP][:RIVALS]
    return {row.name: row.routed.source.text for row in (ranking.pick, *rivals)}


def steps_of(name: str) -> int:
    """The steps in which a plan should reach the loss of DDP, by its measured efficiency."""
    conditions = (TASK, STEPS, WORKERS, "equal")
    (measured,) = (m for m in shipped().of(name) if (m.task, m.steps, m.workers, m.data) == conditions)
    return math.ceil(STEPS / measured.efficiency)


def measure_missing() -> dict[str, dict]:
    """Return the pick and the times for each network. Each new result is saved at once."""
    results = json.loads(TIMES.read_text()) if TIMES.exists() else {}
    (goal,) = (outcome.loss for outcome in saved([Run(DDP, TASK)]).values())
    for network in NETWORKS:
        specs = contenders(network)
        entry = results.setdefault(network, {"runs": {}})
        entry["pick"] = next(iter(specs))
        for name, text in {**specs, "DDP": None}.items():
            run = Run(name, TASK, steps_of(name)) if text else Run(DDP, TASK)
            if entry["runs"].get(name, {}).get("hash") != hash_of(run):
                worker = partial(seconds_to_loss, run, text and relaxc.compile(text), goal)
                entry["runs"][name] = {"hash": hash_of(run), **on_workers(worker, WORKERS, network)}
                TIMES.write_text(json.dumps(results, indent=1) + "\n")
            print(f"{network:<14} {name:<16} {entry['runs'][name]}", flush=True)
    return results


def figures(results: dict[str, dict]) -> list[Figure]:
    found = []
    for network in NETWORKS:
        seconds = {name: run["seconds"] for name, run in results[network]["runs"].items()}
        pick = results[network]["pick"]
        of_ddp = 0.1 if network == NETWORKS[-1] else 1.0
        found.append(Figure(f"{network}: {pick} / the best", 1.1, seconds[pick] / min(seconds.values()), at_most=True))
        found.append(Figure(f"{network}: {pick} / DDP", of_ddp, seconds[pick] / seconds["DDP"], at_most=True))
    return found


if __name__ == "__main__":
    torch.set_num_threads(1)
    sys.exit(show(figures(measure_missing()), as_json=False))
