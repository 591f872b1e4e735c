"""An autotuned plan puts nothing on the script's module or optimizer, and torch's own forward pass runs."""

import pickle

import loops
import torch
import torch.distributed as dist
from autotuning import SLOW_LINK, assert_equal_on_all_ranks, in_order, plans_of, train
from pool import Pool
from simulated_link import TORCH, simulated_link
from torch import nn
from torchscript import HAS_TORCHSCRIPT

import relaxc


def with_plain_module(rank: int, workers: int) -> None:
    module, plain = loops.mlp(), loops.mlp()
    optimizer, of_plain = loops.sgd(module), loops.sgd(plain)
    with simulated_link("ab", SLOW_LINK) as link:
        model = relaxc.DistributedDataParallel(module)
        assert train(model, optimizer, link, 20)[-1] == "four_bits" and model.is_attached
        assert b"relaxc" not in pickle.dumps((module, optimizer))
        for own, other in zip((optimizer, *module.modules()), (of_plain, *plain.modules()), strict=True):
            assert vars(own).keys() == vars(other).keys()
            assert not any(hooks for name, hooks in vars(own).items() if name.endswith("_hooks"))
        inputs = loops.batch(rank, 0)[0]
        assert not HAS_TORCHSCRIPT or torch.equal(torch.jit.script(module)(inputs), module(inputs))
        if rank == 0:  # A step beside the wrapper concerns no other rank.
            loops.step(module, optimizer, rank, 0)
        dist.barrier()


def test_the_module_can_be_scripted_pickled_and_trained_alone(pool: Pool) -> None:
    pool.run(with_plain_module, 2)


class RunningMean(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("mean", torch.zeros(6), persistent=False)

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        self.seen = self.mean.clone()
        self.mean.lerp_(inputs.mean(0), 0.1)
        return inputs - self.seen


def with_unsaved_buffer(rank: int, workers: int) -> None:
    with simulated_link("ab", SLOW_LINK) as link:
        model = relaxc.DistributedDataParallel(nn.Sequential(RunningMean(), loops.mlp()))
        assert train(model, loops.sgd(model), link, 20)[-1] == "four_bits"
    assert_equal_on_all_ranks([model.module[0].seen])


def test_a_buffer_that_is_not_saved_is_broadcast_as_by_ddp(pool: Pool) -> None:
    pool.run(with_unsaved_buffer, 2)


def with_unreadable_batches(rank: int, workers: int) -> None:
    """Before each step, rank 1 has no batch once, and the ranks agree on a skip after the forward pass of rank 0."""
    with simulated_link("ab", SLOW_LINK) as link:
        model = relaxc.DistributedDataParallel(loops.mlp())
        optimizer = loops.sgd(model)

        def make_step(step: int) -> None:
            if rank == 0 and step > 1:  # DDP itself communicates in its second forward pass.
                loops.loss(model, loops.batch(rank, step))
            dist.all_reduce(torch.ones(1))
            loops.step(model, optimizer, rank, step)

        assert in_order(plans_of(make_step, link, 20)) == [TORCH, "four_bits"], link.lines
    assert_equal_on_all_ranks(model.parameters())


def test_no_forward_pass_waits_for_another_rank(pool: Pool) -> None:
    pool.run(with_unreadable_batches, 2)
