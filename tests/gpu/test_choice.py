"""A run on GPUs chooses its plan: events time its waits, and the background process compiles for its GPU."""

from __future__ import annotations

from collections.abc import Callable
from unittest.mock import patch

import gpu
import loops
import pytest
import torch
import torch.distributed as dist
from log_lines import logged
from pool import Pool
from pretended_hosts import on_host
from relaxc.choice.observation import MemoryMeter, StepTimer
from waiting import until

import relaxc
from relaxc.training.comm import transport

ACTIVATION_BYTES = 64 << 20


def switch(
    rank: int, _workers: int, fails_once: bool, up_to: str | None = None
) -> tuple[list[torch.Tensor], list[str]]:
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

    def make_group(*arguments: object, real: Callable = transport._make_group) -> dist.ProcessGroup:
        if errors:
            raise errors.pop()
        return real(*arguments)

    errors = [RuntimeError("NCCL error: out of memory")] if fails_once and rank == 1 else []
    with on_host("ab", rank), patch.object(StepTimer, "samples", on_slow_link), logged() as lines:
        model = relaxc.DistributedDataParallel(loops.mlp(width=256).to(device), up_to=up_to)
        optimizer, first = loops.sgd(model, 0.01), model.plan
        step()
        with patch.object(transport, "_make_group", make_group):
            until(lambda: step() or model.plan is not first)
        for _ in range(10):
            step()
    assert model.plan.manifest.architectures
    assert model.relaxed.stats()["transport"] == ("gloo" if up_to == "fastest" else "nccl")
    model.detach()
    return [weight.cpu() for weight in loops.weights(model)], lines


@pytest.mark.parametrize("fails_once", [False, True])
def test_a_run_over_nccl_switches_its_plan_also_after_a_failed_switch(pool: Pool, fails_once: bool) -> None:
    gpu.needs_devices(2)
    (weights, lines), (others, _) = pool.run(switch, 2, fails_once)
    loops.same(weights, others)
    assert any("the run stays with allreduce, and" in line and "out of memory" in line for line in lines) == fails_once


def test_a_run_that_switches_to_a_plan_with_a_delay_changes_from_nccl_to_gloo(pool: Pool) -> None:
    gpu.needs_devices(2)
    (weights, _), (others, _) = pool.run(switch, 2, False, "fastest")
    loops.same(weights, others)


def with_reset_peak(rank: int, _workers: int) -> tuple[int, int]:
    """Return the free and the spare bytes after a step with large activations, and after a reset of torch's peak."""
    device = gpu.use_nccl()
    model = relaxc.DistributedDataParallel(loops.mlp().to(device))
    optimizer = loops.sgd(model)
    meter = MemoryMeter(model.relaxed._worker)
    torch.empty(ACTIVATION_BYTES, dtype=torch.uint8, device=device)
    loops.loss(model, tuple(part.to(device) for part in loops.batch(rank, 0))).backward()
    optimizer.step()
    torch.cuda.reset_peak_memory_stats()
    free = torch.cuda.mem_get_info()[0] + torch.cuda.memory_reserved() - torch.cuda.memory_allocated()
    spare = meter.spare_bytes()
    model.detach()
    return free, spare


def test_the_activations_are_not_spare_after_the_script_resets_the_peak(pool: Pool) -> None:
    free, spare = pool.run(with_reset_peak, 1)[0]
    assert free - spare > ACTIVATION_BYTES / 2
