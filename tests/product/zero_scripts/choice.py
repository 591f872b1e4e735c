"""Trains the loops of engines.py on a link with invented times, which is slow at first and then fast: choice.py CASE...

With the word "fails", the link stays slow, and the plan fails on one rank.
"""

import engines
import torch.distributed as dist
from simulated_link import simulated_link

from relaxc.training.worker.guard import give_up


def choose(stage, words):
    with simulated_link("aabb", wait=2.0, up_to="fastest", efficiencies={"two_bits": 0.95}) as link:
        engine = engines.start(stage, words)
        engines.run_steps(engine, words, 24)
        on_slow_link = link.rung
        if "fails" not in words:
            link.wait = 1e-4
        elif dist.get_rank() == 3:
            give_up(engine.relaxed._model.worker, "the test wants it")
        while link.rung != "allreduce" and "fails" not in words and engine.global_steps < 300:
            engines.run_steps(engine, words, 10)
        last = engines.run_steps(engine, words, 10)
        return {
            "on_slow_link": on_slow_link, "last": last, "rung": link.rung, "lines": link.lines,
            "plans": [plan.plan for plan in link.account().plans], "overlaps": [q.overlaps for q in link.questions],
        }  # fmt: skip


engines.choose = choose
engines.main()
