"""An asynchronous block may mix over several topologies, whose connected components differ."""

import loops
import torch
import torch.distributed as dist
from pool import Pool
from waiting import until

SPEC = """algorithm two {
  step
  weight += delay(0.5 * mix(weight, shift_one) + 0.5 * mix(weight, random_pairs) - weight, async)
}
relax with two"""


def until_twelve_rounds(rank: int, _workers: int) -> None:
    model = loops.mlp()
    optimizer = loops.sgd(model, lr=0.001)
    relaxed = loops.plan(SPEC).attach(model, optimizer)

    def all_have_applied_them() -> bool:
        loops.step(model, optimizer, rank, 0)
        dist.all_reduce(applied := torch.tensor(relaxed.stats()["applied"]), dist.ReduceOp.MIN)
        return bool(applied >= 12)

    until(all_have_applied_them)
    relaxed.detach()


def test_all_members_of_a_round_find_each_other(pool: Pool) -> None:
    pool.run(until_twelve_rounds, 4)
