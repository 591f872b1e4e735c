"""Measures the step count to a loss by training the quality benchmark's task `gpt` on loopback."""

import json
import math
import sys
from dataclasses import asdict
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch.nn.utils import parameters_to_vector, vector_to_parameters

from benchmarks.peers import libraries
from benchmarks.peers.environments import is_separate
from benchmarks.peers.launch import in_new_process
from benchmarks.peers.settings import DEFAULT, LOSSES, RUNS, TIMES, Network, Setting
from benchmarks.peers.study import Study, key_of
from benchmarks.quality import training
from benchmarks.quality.results import hash_of
from benchmarks.quality.trainer import Run, Trainer
from benchmarks.support.results import Row
from benchmarks.support.workers import on_workers


def measure(network: Network) -> None:
    """Train each setting of a network. The step times must exist, since only the fastest settings get all seeds."""
    if len(TIMES.rows(network=network.key, method=DEFAULT)) < len(RUNS):
        sys.exit(
            f"the step times are missing. Run `python -m benchmarks.peers --only times --network {network.key}` first"
        )
    Study(network, measured_loss).results()


def measured_loss(setting: Setting, run: Run) -> float | None:
    """Return the loss of a training. It is trained if it isn't saved, or if the program of its spec has changed."""
    key = key_of(run)
    program = {"hash": hash_of(run)} if setting.trained.library == "relaxc" else {}
    LOSSES.forget(lambda row: key.items() <= row.items() and row.get("hash") != program.get("hash"))
    return LOSSES.measure(partial(train, setting, run), **key, **program)["loss"]


def train(setting: Setting, run: Run) -> Row:
    """Return the held-out loss of the average of the workers' weights. The loss is None if the training diverged."""
    library, options = setting.trained.library, setting.trained.options
    if library == "relaxc":
        return {"loss": training.train(run, run.spec).loss}
    arguments = {"library": library, "options": options, "run": asdict(run)}
    return in_new_process(library, __name__, arguments) if is_separate(library) else _on_workers(**arguments)


def _on_workers(library: str, options: dict[str, Any], run: dict[str, Any]) -> Row:
    torch.set_num_threads(1)
    return on_workers(partial(_train, Trainer(Run(**run)), library, options), run["workers"])


def _train(trainer: Trainer, library: str, options: dict[str, Any]) -> Row:
    with getattr(libraries, library)(trainer, **options):
        for step in range(trainer.run.steps):
            trainer.step(step)
    weights = parameters_to_vector(trainer.parameters).detach()
    dist.all_reduce(weights)
    vector_to_parameters(weights / dist.get_world_size(), trainer.parameters)
    loss = trainer.held_out_loss()
    return {"loss": round(loss, 4) if math.isfinite(loss) else None}


if __name__ == "__main__":  # in the environment of a library
    print(json.dumps(_on_workers(**json.loads(sys.argv[1]))))
