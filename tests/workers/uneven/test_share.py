"""With `relaxed.share()`, the mean gradient of unequal batches is the gradient of one large batch."""

from __future__ import annotations

import loops
import sharded
import torch
from pool import Pool
from ports import free_port

import relaxc

ROWS = (7, 2, 1, 4)


def whole_batch(workers: int) -> loops.Batch:
    x, y = zip(*(loops.batch(rank, 0, ROWS[rank]) for rank in range(workers)), strict=True)
    return torch.cat(x), torch.cat(y)


def weigh(rank: int, workers: int, port: int | None) -> None:
    membership = None
    if port is not None:
        torch.distributed.destroy_process_group()
        store = torch.distributed.TCPStore("127.0.0.1", port, workers, is_master=rank == 0)
        membership = relaxc.membership(f"127.0.0.1:{port}", min_workers=workers)
    model, alone = loops.mlp(), loops.mlp()
    relaxed = loops.attach(loops.EXACT, model, membership=membership)
    (loops.loss(model, loops.batch(rank, 0, ROWS[rank])) * relaxed.share(ROWS[rank])).backward()
    loops.loss(alone, whole_batch(workers)).backward()
    loops.close(loops.gradients(model), loops.gradients(alone))
    assert relaxed.share(torch.tensor(5 * rank)) == 2 * rank
    assert relaxed.share(0) == 0, "no worker has a sample"
    relaxed.detach()
    if port is not None:  # the store has to outlive the other worker's detach
        store.set(f"done{rank}", "")
        store.wait(["done1"]) if rank == 0 else None


def test_each_sample_counts_equally(pool: Pool) -> None:
    pool.run(weigh, 2, None)


def test_each_sample_counts_equally_with_a_membership(pool: Pool) -> None:
    pool.run(weigh, 2, free_port())


def weigh_sharded(rank: int, workers: int) -> None:
    mesh = sharded.make_mesh()
    model, alone = sharded.shard(loops.mlp(), mesh["shard"]), loops.mlp()
    relaxed = loops.attach(loops.EXACT, model, group=mesh["replicate"])
    (loops.loss(model, loops.batch(rank, 0, ROWS[rank])) * relaxed.share(ROWS[rank])).backward()
    loops.loss(alone, whole_batch(workers)).backward()
    loops.close([p.grad.full_tensor() for p in model.parameters()], loops.gradients(alone))
    relaxed.detach()


def test_the_ranks_of_a_sharded_replica_may_have_unequal_batches(pool: Pool) -> None:
    pool.run(weigh_sharded, 4)


def make_mistakes(_rank: int, _workers: int) -> None:
    relaxed = loops.attach(loops.EXACT, loops.mlp())
    assert "-1 samples" in loops.refused("RX0752", lambda: relaxed.share(-1))
    with relaxed.join():
        assert "within join()" in loops.refused("RX0752", lambda: relaxed.share(1))
    relaxed.detach()
    relaxed = loops.attach("relax with slowmo { period = 3 }", loops.mlp())
    assert "its own gradients" in loops.refused("RX0752", lambda: relaxed.share(1))
    relaxed.detach()


def test_wrong_calls_are_refused(pool: Pool) -> None:
    pool.run(make_mistakes, 2)
