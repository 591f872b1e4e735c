"""Trains the loops of engines.py on a link with invented times, which is slow at first and then fast: choice.py CASE...

With the word "fails", the link stays slow, and the plan fails on one rank.
"""

import engines
import torch.distributed as dist
from relaxc.training.worker.guard import give_up
from simulated_link import simulated_link


def choose(stage, words):
    with simulated_link("aabb", wait=10.0, plans=["three_bits"]) as link:
        engine = engines.start(stage, words)
        engines.run_steps(engine, words, 24)
        on_slow_link = link.plan
        if "fails" not in words:
            link.wait = 1e-4
        elif dist.get_rank() == 3:
            give_up(engine.relaxed._model.worker, "the test wants it")
        while link.plan != "allreduce" and "fails" not in words and engine.global_steps < 300:
            engines.run_steps(engine, words, 10)
        last = engines.run_steps(engine, words, 10)
        return {
            "on_slow_link": on_slow_link, "last": last, "plan": link.plan, "lines": link.lines,
            "plans": [plan.plan for plan in link.account().plans],
            "bytes": link.account().torch_bytes / link.account().steps,
            "elements": sum(getattr(p, "ds_numel", p.numel()) for p in engine.module.parameters() if p.requires_grad),
            "item_bytes": engine.communication_data_type.itemsize,
        }  # fmt: skip


engines.choose = choose
engines.main()
