"""Records `relaxed.metrics()` in three small runs on emulated hosts, for the figure of docs/how-to/troubleshooting.md.

`python -m docs.generate.watched_run` measures the runs that watched_run.jsonl lacks or whose spec has changed.
"""

import argparse
import time
from functools import partial
from pathlib import Path

from benchmarks.support.results import Results, parse_arguments
lazy from relaxc import Plan

RESULTS = Results(Path(__file__).with_suffix(".jsonl"))
SPECS = ("four_bits", "late_updates", "gossipgrad")
WORKERS, NETWORK = 4, "20Mbps, 1ms"
ITERATIONS, INTERVAL = 400, 50
COMPUTE_SECONDS = 0.04
"""A sleep of this length stands for the computation of a step."""
METRICS = ("wait_fraction", "compression_error", "drift")


def train(plan: Plan) -> dict[str, list[float | None]]:
    """Train a small network, and return the values of each metric in all intervals."""
    import torch
    from torch import nn

    torch.manual_seed(0)
    truth, model = (nn.Sequential(nn.Linear(64, 256), nn.Tanh(), nn.Linear(256, 16)) for _ in range(2))
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.001)
    relaxed = plan.attach(model, optimizer, check_every=INTERVAL)
    torch.manual_seed(1 + torch.distributed.get_rank())
    relaxed.metrics()  # the first interval would include the time of attach
    intervals = []
    for iteration in range(1, ITERATIONS + 1):
        x = torch.randn(16, 64)
        time.sleep(COMPUTE_SECONDS)
        nn.functional.mse_loss(model(x), truth(x).detach()).backward()
        optimizer.step()
        optimizer.zero_grad()
        if iteration % INTERVAL == 0:
            intervals.append(relaxed.metrics())
    relaxed.detach()
    return {name: [round(each[name], 5) if name in each else None for each in intervals] for name in METRICS}


if __name__ == "__main__":
    import torch._dynamo  # noqa: F401  # each worker would import it for its optimizer, which takes seconds

    import relaxc
    from benchmarks.support.workers import on_workers

    parse_arguments(argparse.ArgumentParser(description=__doc__), RESULTS)
    for spec in SPECS:
        RESULTS.measure(partial(on_workers, partial(train, relaxc.compile(spec)), WORKERS, NETWORK), spec, spec=spec)
