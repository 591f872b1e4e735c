"""A paced loop on GPUs, over NCCL."""

from __future__ import annotations

from types import SimpleNamespace
from unittest.mock import patch

import gpu
import loops
import torch
from pool import Pool

from relaxc.training.worker import paced_loop
from relaxc.training.worker.pace import Pace


def train(rank: int, _workers: int) -> tuple[int, list[float]]:
    """Rank 1 skips all iterations but the first."""
    device, calls = gpu.use_nccl(), []
    model = loops.mlp().to(device)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    relaxed = loops.plan("relax updates { every = 3, compress = 8bit }").attach(model, optimizer, transport="nccl")
    synchronize = torch.cuda.Stream.synchronize
    with (
        patch.object(Pace, "should_compute", lambda _pace: rank == 0),
        patch.object(torch.cuda.Stream, "synchronize", lambda stream: calls.append("wait") or synchronize(stream)),
        patch.object(paced_loop, "time", SimpleNamespace(perf_counter=lambda: calls.append("clock") or 0.0)),
    ):
        for t in relaxed.paced(6):
            optimizer.zero_grad()
            loops.loss(model, tuple(part.to(device) for part in loops.batch(rank, t))).backward()
            optimizer.step()
            calls.append("step")
    assert "clock" in calls and all(calls[n - 1] == "wait" for n, call in enumerate(calls) if call == "clock")
    skipped = int(relaxed.stats()["skipped"])
    relaxed.detach()
    return skipped, torch.cat([p.detach().cpu().flatten() for p in model.parameters()]).tolist()


def test_a_paced_loop_reads_the_clock_only_after_the_device_has_caught_up(pool: Pool) -> None:
    gpu.needs_devices(2)
    (fast, weights), (slow, others) = pool.run(train, 2)
    assert (fast, slow) == (0, 5) and weights == others
