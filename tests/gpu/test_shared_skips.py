"""The NaN in the local gradients of one worker reaches all workers, and the CPU doesn't wait for its backward pass."""

import gpu
import loops
import pytest
import torch
from pool import Pool


def skipped_steps(rank: int, _workers: int, offload: bool) -> list[int]:
    device = gpu.use_device(rank)
    model, data = loops.mlp().to(device), tuple(part.to(device) for part in loops.batch(rank, 0))
    optimizer = loops.sgd(model)
    relaxed = loops.plan("late_updates").attach(model, optimizer, offload=offload)
    skipped = []
    for t in range(12):
        loss = loops.loss(model, data) * (torch.nan if (rank, t) == (1, 2) else 1)
        relaxed._worker.programs.drain()  # The waits of the thread that sends the last step would count too.
        with gpu.counting() as counts:
            loss.backward()
        assert t < 2 or counts.host_waits == 0
        if torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0).isfinite():
            optimizer.step()
        else:
            skipped.append(t)
        optimizer.zero_grad()
    relaxed.detach()
    assert all(weight.isfinite().all() for weight in model.parameters())
    return skipped


@gpu.only_mock_gpu
@pytest.mark.parametrize("offload", [False, True])
def test_all_workers_skip_one_later_step(pool: Pool, offload: bool) -> None:
    assert pool.run(skipped_steps, 2, offload) == [[9], [9]]


def with_corrupt_records(rank: int, _workers: int) -> float:
    """Return the largest weight after five batches in which rank 1 has one missing target and one huge target."""
    device = gpu.use_device(rank)
    model = loops.mlp().to(device)
    optimizer = loops.sgd(model, lr=0.01)
    relaxed = loops.plan("late_updates").attach(model, optimizer)
    for t in range(6):
        inputs, targets = loops.batch(rank, t)
        if rank == 1 and t > 0:
            targets[0, :2] = torch.tensor([torch.nan, -999_999])
        loops.loss(model, (inputs.to(device), targets.to(device))).backward()
        if all(weight.grad.isfinite().all() for weight in model.parameters()):
            optimizer.step()
        optimizer.zero_grad()
    relaxed.detach()
    return max(float(weight.abs().max()) for weight in loops.weights(model))


def test_a_spike_that_recurs_does_not_reach_the_weights(pool: Pool) -> None:
    assert max(pool.run(with_corrupt_records, 2)) < 1
