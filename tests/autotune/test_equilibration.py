"""The autotuner switches to a plan with `equilibrate`, and its check of the means knows the scales."""

from unittest.mock import patch

import loops
import pytest
import torch
import torch.distributed as dist
import weak_rows
from autotuning import SLOW, SLOW_LINK, as_patched, assert_equal_on_all_ranks, in_order, with_two_replicas
from pool import Pool
from simulated_link import TORCH, simulated_link
from weak_rows import PRECISE, SPEC, Weights, gradient, worst_error

import relaxc
from relaxc.autotune.check import CheckedWorker


def autotuned(rank: int, workers: int, hosts: str, is_sharded: bool) -> None:
    """In the third step of the trial, the scaled rows surge, and round the other rows to 0."""
    plan = loops.plan(SPEC)
    with simulated_link(hosts, SLOW_LINK) as link, patch("loops.plan", return_value=plan):
        module, replicas = with_two_replicas(Weights()) if is_sharded else (Weights(), None)
        optimizer, plans = torch.optim.SGD(module.parameters(), lr=1.0), []
        model = as_patched(module) if is_sharded else relaxc.DistributedDataParallel(module)
        while plans.count("four_bits") < 20 and len(plans) < 60:
            given = gradient(dist.get_rank(replicas), 0)
            given[1::2] *= 64 if plans.count("four_bits") == 3 else 1
            optimizer.zero_grad()
            model({"matrix": given}).backward()
            optimizer.step()
            plans.append(link.plan)
        assert in_order(plans) == [TORCH, "four_bits"], link.lines
        assert optimizer.state_dict().keys() == {"state", "param_groups"}
        assert not optimizer._optimizer_step_pre_hooks and not optimizer._optimizer_step_post_hooks
    mean = module.matrix.grad.full_tensor() if is_sharded else module.matrix.grad
    assert worst_error(mean, weak_rows.mean(2 if is_sharded else workers, 0)) < PRECISE
    assert_equal_on_all_ranks(module.parameters(), replicas)


@pytest.mark.parametrize(
    ("hosts", "is_sharded"),
    [("ab", False), pytest.param("aaab", False, marks=SLOW), pytest.param("aabb", True, marks=SLOW)],
)
def test_a_plan_with_scales_passes_its_trial_and_needs_no_optimizer(pool: Pool, hosts: str, is_sharded: bool) -> None:
    pool.run(autotuned, len(hosts), hosts, is_sharded)


def with_rows_that_recover(rank: int, _workers: int) -> None:
    """Half of the rows are weak only in the step that sets the scales."""
    plan, draw = loops.plan(SPEC), torch.Generator().manual_seed(rank)
    with simulated_link("ab", SLOW_LINK) as link, patch("loops.plan", return_value=plan):
        model, plans = relaxc.DistributedDataParallel(Weights()), []
        while plans.count("four_bits") < 12 and len(plans) < 60:
            given = torch.randn(weak_rows.SHAPE, generator=draw)
            given[1::2] /= 300 if plans.count("four_bits") < 2 else 1
            model.zero_grad()
            model({"matrix": given}).backward()
            plans.append(link.plan)
        assert in_order(plans) == [TORCH, "four_bits"], link.lines


def test_the_quantization_error_of_scaled_rows_does_not_fail_the_trial(pool: Pool) -> None:
    pool.run(with_rows_that_recover, 2)


def with_large_f16_gradients(rank: int, _workers: int) -> None:
    """The scaled gradients exceed the range of f16. From the third step of the trial on, the means are doubled."""
    plan, draw, plans = loops.plan(SPEC), torch.Generator().manual_seed(rank), []
    finish = CheckedWorker.finish

    def doubling(checked: CheckedWorker) -> object:
        created = finish(checked)
        for mean in checked._means.values() if plans.count("four_bits") >= 3 else ():
            mean.mul_(2)
        return created

    with simulated_link("ab", SLOW_LINK) as link, patch("loops.plan", return_value=plan):
        model = relaxc.DistributedDataParallel(Weights().half())
        with patch.object(CheckedWorker, "finish", doubling):
            while plans.count("four_bits") < 12 and len(plans) < 40:
                given = 100 * torch.randn(weak_rows.SHAPE, generator=draw)
                given[1::2] /= 10_000
                model.zero_grad()
                model({"matrix": given.half()}).backward()
                plans.append(link.plan)
        assert in_order(plans) == [TORCH, "four_bits", TORCH], link.lines


def test_the_trial_checks_the_means_of_f16_gradients_with_large_scales(pool: Pool) -> None:
    pool.run(with_large_f16_gradients, 2)
