"""A run on GPUs chooses its plan: events time its waits, and the background process compiles for its GPU."""

from __future__ import annotations

from unittest.mock import patch

import gpu
import loops
import torch
from pool import Pool
from pretended_hosts import on_host
from waiting import until

import relaxc
from relaxc.ddp.observation import StepTimer


def switch(rank: int, _workers: int) -> list[torch.Tensor]:
    device, measure = gpu.use_nccl(), StepTimer.samples

    def on_slow_link(timer: StepTimer) -> list[tuple[float, float]]:
        samples = measure(timer)
        assert all(computing > 0 and waiting >= 0 for computing, waiting in samples)
        assert all(len(events) >= 2 * steps and len(events) % 2 == 0 for steps, _, _, events in timer._samples)
        return [(0.1, 5.0)] * len(samples)

    def step() -> None:
        optimizer.zero_grad()
        loops.loss(model, tuple(part.to(device) for part in loops.batch(rank, 0))).backward()
        optimizer.step()

    with on_host("ab", rank), patch.object(StepTimer, "samples", on_slow_link):
        model = relaxc.DistributedDataParallel(loops.mlp(width=256).to(device))
        optimizer, first = loops.sgd(model, 0.01), model.plan
        until(lambda: step() or model.plan is not first)
        for _ in range(10):
            step()
    assert model.plan.manifest.architectures and model.relaxed.stats()["transport"] == "nccl"
    model.detach()
    return [weight.cpu() for weight in loops.weights(model)]


def test_a_run_over_nccl_switches_its_plan(pool: Pool) -> None:
    gpu.needs_devices(2)
    loops.same(*pool.run(switch, 2))
