"""Trains a small model that predicts the next character, on four hosts whose steps take 1, 2, 2 and 4 units of time.

It compares the held-out loss after equal seconds: of a paced run, of the same plan unpaced, and of the subsets of the
workers. With the fast worker, only two subsets can be the best: that worker alone, and the three faster workers.

The training is real, but a step sleeps until its time is over, as if it waited for an accelerator. So the workers
don't take time from each other. The paced run comes first. Each other run gets as many iterations as its slowest
worker could make in the seconds of the paced run if exchanges took no time, rounded up to whole rounds.
"""

import math
import time
from collections.abc import Sequence
from functools import partial

import torch
import torch.distributed as dist
from torch import nn

import relaxc
from benchmarks.support.results import Results, Row
from benchmarks.support.workers import on_workers
from relaxc.tools.simulate.text import VOCABULARY, as_tensor, held_out_batch, sequences_at, standard_library

SLOWNESS, EQUAL = (1, 2, 2, 4), (1, 1, 1, 1)
NETWORK = "100Mbps, 1ms"
STEP, PERIOD, ITERATIONS = 0.04, 32, 768
"""The seconds of a step of the fast worker, and the iterations of a round and of the paced run."""
SPEC = f"relax updates {{ every = {PERIOD}, rate = 1, momentum = 0.5 }}"
CONTEXT, BATCH = 8, 16
RATES = {"paced": 0.016, "unpaced": 0.016, "three faster workers": 0.008, "fast worker alone": 0.004}
"""Each run has its best learning rate of 0.001, 0.002, 0.004, 0.008 and 0.016, in a simulation with exact times."""
RESULTS = Results.beside(__file__)


def network() -> nn.Module:
    torch.manual_seed(0)
    embedding = nn.Embedding(len(VOCABULARY), 16)
    return nn.Sequential(
        embedding, nn.Flatten(), nn.Linear(16 * CONTEXT, 128), nn.GELU(), nn.Linear(128, len(VOCABULARY))
    )


def train(slowness: Sequence[int], iterations: int, rate: float, paced: bool) -> Row:
    """Return the seconds, the held-out loss, and the iterations that each worker has skipped."""
    rank, texts, model = dist.get_rank(), [as_tensor(text) for text in standard_library()], network()
    optimizer = torch.optim.Adam(model.parameters(), rate, fused=True)
    scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.1, iterations)
    relaxed = relaxc.compile(SPEC).attach(model, optimizer)
    torch.manual_seed(1 + rank)
    dist.barrier()
    start = time.perf_counter()
    for _ in relaxed.paced(iterations, scheduler) if paced else range(iterations):
        due = time.perf_counter() + STEP * slowness[rank]
        x, y = sequences_at(texts[0], torch.randint(len(texts[0]) - CONTEXT - 1, (BATCH,)), CONTEXT)
        nn.functional.cross_entropy(model(x), y[:, -1]).backward()  # type: ignore[no-untyped-call]
        time.sleep(max(due - time.perf_counter(), 0))
        optimizer.step()
        scheduler.step()
        optimizer.zero_grad()
    seconds, skipped = time.perf_counter() - start, [0] * len(slowness)
    dist.all_gather_object(skipped, relaxed.stats()["skipped"])
    relaxed.detach()
    x, y = held_out_batch(texts[1], CONTEXT, sequences=16384)
    with torch.no_grad():
        loss = nn.functional.cross_entropy(model(x), y[:, -1]).item()
    return {"iterations": iterations, "seconds": round(seconds, 2), "loss": round(loss, 4), "skipped": skipped}


def run(name: str, slowness: Sequence[int], iterations: int, paced: bool = False) -> Row:
    worker = partial(train, slowness, iterations, RATES.get(name, RATES["paced"]), paced)
    return RESULTS.measure(partial(on_workers, worker, len(slowness), NETWORK), name=name)


def measure() -> None:
    seconds = run("paced", SLOWNESS, ITERATIONS, paced=True)["seconds"]
    for name, workers in (("unpaced", 4), ("three faster workers", 3), ("fast worker alone", 1)):
        rounds = math.ceil(seconds / (STEP * SLOWNESS[workers - 1] * PERIOD))
        run(name, SLOWNESS[:workers], rounds * PERIOD)
    run("equal workers, paced", EQUAL, ITERATIONS // 2, paced=True)
    run("equal workers, unpaced", EQUAL, ITERATIONS // 4)
