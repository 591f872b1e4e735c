"""Trains the loops of engines.py on a link with invented times, which is slow and then fast: autotuned.py CASE...

With the word "fails", the plan returns zeros on one rank.
"""

from contextlib import nullcontext
from unittest.mock import patch

import engines
import torch.distributed as dist
from simulated_link import simulated_link

from relaxc.worker.worker import Worker


def finish_with_zeros(worker, finish=Worker.finish):
    means, created = list(worker.backward._given.values()), finish(worker)
    for mean in means:
        mean.zero_()
    return created


def autotune(stage, words):
    with simulated_link("aabb", wait=10.0, plans=["three_bits"]) as link:
        engine = engines.start(stage, words)
        fails = "fails" in words and dist.get_rank() == 3
        with patch.object(Worker, "finish", finish_with_zeros) if fails else nullcontext():
            engines.run_steps(engine, words, 24)
        on_slow_link, link.wait = link.plan, 1e-4
        while link.plan != "allreduce" and engine.global_steps < 300:
            engines.run_steps(engine, words, 10)
        last = engines.run_steps(engine, words, 10)
        return {
            "on_slow_link": on_slow_link, "last": last, "plan": link.plan,
            "plans": [plan.plan for plan in link.summary().plans],
            "bytes": link.summary().torch_bytes / link.summary().steps,
            "elements": sum(getattr(p, "ds_numel", p.numel()) for p in engine.module.parameters() if p.requires_grad),
            "item_bytes": engine.communication_data_type.itemsize,
        }  # fmt: skip


engines.autotune = autotune
engines.main()
