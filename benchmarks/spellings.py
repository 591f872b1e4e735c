"""Checks that the way in which a spec writes the mean of gradients does not change the time of a step.

Two hosts with one core each exchange the gradients of 192 tensors and 20 MB in 4 bits. `relax gradients` takes turns
with the same mean written with a `let`, and with a program that sends the same bytes but is not the gradient exchange.
A figure is a ratio of medians.
"""

import json
import statistics
import sys
from datetime import timedelta

import torch
import torch.distributed as dist
from on_hosts import Figure, main, pin_to_a_core, run_workers
from torch import nn
from unrelaxed import Step, stepper, timed

import relaxc
from relaxc.hosts.hosts import Link, linked_hosts

HOSTS, MEGABITS = 2, 200
LAYERS, WIDTH, BATCH = 48, 320, 256
"""The backward pass takes about as long as the exchange."""
ROUNDS, WARM_UP = 24, 2
TARGET = 1.1
BASELINE = "relax gradients { compress = 4bit }"
PROGRAMS = {
    "the mean in a let": "let g = mean(grad, compress = 4bit)  grad = g",
    "a program with the same bytes": "grad = 0.5 * mean(2 * grad, compress = 4bit)",
}


def attached(spec: str) -> Step:
    torch.manual_seed(0)
    model = nn.Sequential(*(m for _ in range(LAYERS) for m in (nn.Linear(WIDTH, WIDTH), nn.LayerNorm(WIDTH))))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    relaxc.compile(spec).attach(model, optimizer)
    batch = torch.randn(BATCH, WIDTH, generator=torch.Generator().manual_seed(dist.get_rank()))
    return stepper(model, optimizer, batch)


def worker() -> None:
    torch.set_num_threads(1)
    dist.init_process_group("gloo", timeout=timedelta(minutes=5))
    pin_to_a_core(dist.get_rank())
    specs = {name: f"algorithm a() {{ {body}  step }}\nrelax with a" for name, body in PROGRAMS.items()}
    steps = {name: attached(spec) for name, spec in {BASELINE: BASELINE, **specs}.items()}
    rounds = [{name: timed(step) for name, step in steps.items()} for _ in range(WARM_UP + ROUNDS)]
    if dist.get_rank() == 0:
        print(json.dumps({name: statistics.median(r[name] for r in rounds[WARM_UP:]) for name in steps}), flush=True)
    dist.destroy_process_group()


def figures() -> list[Figure]:
    with linked_hosts(HOSTS, Link(MEGABITS)) as hosts:
        seconds = run_workers(hosts, __file__, [])
    return [
        Figure(f"{name}: step time / relax gradients", TARGET, seconds[name] / seconds[BASELINE], at_most=True)
        for name in PROGRAMS
    ]


if __name__ == "__main__":
    sys.exit(main(__doc__, worker, figures))
