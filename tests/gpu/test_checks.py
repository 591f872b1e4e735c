"""A check of all weights makes the CPU wait once, and its operators don't grow with the number of tensors."""

import gpu
import torch
from pool import Pool
from weight_checks import Weights, costs_of_checks

pytestmark = gpu.only_mock_gpu


def count(rank: int, _workers: int) -> None:
    device = gpu.use_device(rank)
    value = torch.ones(1, device=device)
    with gpu.counting() as one_read:  # the mock GPU counts both the copy and the synchronization as waits
        value.tolist()
    few, many = (
        costs_of_checks(Weights(tensors).to(device), gpu.counting, "host_waits", "copies_to_host", "operators")
        for tensors in (6, 12)
    )
    assert few == many
    assert [copies for _, copies, _ in few.values()] == [1, 2]
    assert all(waits <= copies * one_read.host_waits for waits, copies, _ in few.values()), few


def test_a_check_waits_once_and_has_a_fixed_number_of_operators(pool: Pool) -> None:
    pool.run(count, 2)
