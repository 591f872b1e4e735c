"""Trains a small model that predicts the next character, on four hosts whose steps take 1, 2, 2 and 4 units of time.

It compares the held-out loss after equal seconds: of a paced run, of the same plan unpaced, and of the subsets of the
workers. With the fast worker, only two subsets can be the best: that worker alone, and the three faster workers.

The training is real, but a step sleeps until its time is over, as if it waited for an accelerator. So the workers
don't take time from each other. The paced run comes first. Each other run gets as many iterations as its slowest
worker could make in the seconds of the paced run if exchanges took no time, rounded up to whole rounds.

The results are also written to uneven.json.
"""

import json
import math
import sys
import time
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from datetime import timedelta
from pathlib import Path

import torch
import torch.distributed as dist
from on_hosts import Figure, main, run_workers
from torch import nn

import relaxc
from relaxc.demo.worker import VOCABULARY, as_tensor, held_out_batch, sequences_at, standard_library
from relaxc.hosts.hosts import Link, linked_hosts

SLOWNESS, EQUAL = (1, 2, 2, 4), (1, 1, 1, 1)
NETWORK = "100Mbps, 1ms"
STEP, PERIOD, ITERATIONS = 0.04, 32, 768
"""The seconds of a step of the fast worker, and the iterations of a round and of the paced run."""
SPEC = f"relax updates {{ every = {PERIOD}, rate = 1, momentum = 0.5 }}"
CONTEXT, BATCH = 8, 16
RATES = {"paced": 0.016, "unpaced": 0.016, "three faster workers": 0.008, "fast worker alone": 0.004}
"""Each run has its best learning rate of 0.001, 0.002, 0.004, 0.008 and 0.016, in a simulation with exact times."""
RESULTS = Path(__file__).with_suffix(".json")


@dataclass(frozen=True)
class Result:
    iterations: int
    seconds: float
    loss: float
    skipped: list[int]
    """By rank."""


def network() -> nn.Module:
    torch.manual_seed(0)
    embedding = nn.Embedding(len(VOCABULARY), 16)
    return nn.Sequential(
        embedding, nn.Flatten(), nn.Linear(16 * CONTEXT, 128), nn.GELU(), nn.Linear(128, len(VOCABULARY))
    )


def train(
    texts: Sequence[torch.Tensor], slowness: Sequence[int], iterations: int, rate: float, paced: bool
) -> Result | None:
    """Train on the first `len(slowness)` workers. The other workers return None."""
    rank, group = dist.get_rank(), dist.new_group(list(range(len(slowness))))
    if rank >= len(slowness):
        return None
    model = network()
    optimizer = torch.optim.Adam(model.parameters(), rate, fused=True)
    scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.1, iterations)
    relaxed = relaxc.compile(SPEC).attach(model, optimizer, group=group)
    torch.manual_seed(1 + rank)
    dist.barrier(group)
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
    dist.all_gather_object(skipped, relaxed.stats()["skipped"], group)
    relaxed.detach()
    x, y = held_out_batch(texts[1], CONTEXT, sequences=16384, rank=0, workers=1)
    with torch.no_grad():
        return Result(iterations, seconds, nn.functional.cross_entropy(model(x), y[:, -1]).item(), skipped)


def worker() -> None:
    dist.init_process_group("gloo", timeout=timedelta(minutes=5))
    texts, results = [as_tensor(text) for text in standard_library()], {}

    def run(name: str, slowness: Sequence[int], iterations: int, paced: bool = False) -> float:
        """Return the seconds of rank 0."""
        result = train(texts, slowness, iterations, RATES.get(name, RATES["paced"]), paced)
        results[name], seconds = result and asdict(result), torch.tensor(result.seconds if result else 0.0)
        dist.broadcast(seconds, 0)
        print(name, flush=True)  # a worker without output for a long time counts as failed
        return seconds.item()

    seconds = run("paced", SLOWNESS, ITERATIONS, paced=True)
    for name, workers in (("unpaced", 4), ("three faster workers", 3), ("fast worker alone", 1)):
        rounds = math.ceil(seconds / (STEP * SLOWNESS[workers - 1] * PERIOD))
        run(name, SLOWNESS[:workers], rounds * PERIOD)
    run("equal workers, paced", EQUAL, ITERATIONS // 2, paced=True)
    run("equal workers, unpaced", EQUAL, ITERATIONS // 4)
    if dist.get_rank() == 0:
        print(json.dumps(results), flush=True)
    dist.destroy_process_group()


def figures() -> list[Figure]:
    with linked_hosts(len(SLOWNESS), Link.parse(NETWORK)) as hosts:
        results = run_workers(hosts, __file__, [])
    RESULTS.write_text(json.dumps(results, indent=2) + "\n")
    paced, equal = results["paced"], results["equal workers, paced"]
    rates = {name: result["iterations"] / result["seconds"] for name, result in results.items()}
    subset = min(results[name]["loss"] for name in ("three faster workers", "fast worker alone"))
    return [
        Figure("held-out loss, paced / unpaced", 1.0, paced["loss"] / results["unpaced"]["loss"], True),
        Figure("held-out loss, paced / best subset of the workers", 1.0, paced["loss"] / subset, True),
        Figure(
            "rate of the fast worker, paced / among equal workers",
            0.95,
            rates["paced"] / rates["equal workers, unpaced"],
        ),
        Figure("  the same unpaced", 0.0, rates["unpaced"] / rates["equal workers, unpaced"]),
        Figure(
            "percent of the iterations that an equal worker skips",
            1.0,
            100 * max(equal["skipped"]) / equal["iterations"],
            True,
        ),
    ]


if __name__ == "__main__":
    sys.exit(main(__doc__, worker, figures))
