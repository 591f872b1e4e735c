"""`relaxc.comm_hook` beside other hooks, and with a wrong state. test_ddp_arguments.py has the arguments of DDP."""

import gc
import weakref
from collections.abc import Callable
from typing import Any

import loops
import pytest
import torch
import torch.distributed as dist
from autotuning import SLOW_LINK
from pool import Pool
from simulated_link import simulated_link
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_wrapper
from torch.nn.parallel import DistributedDataParallel

import relaxc


def wrapped(module: nn.Module, hook: Callable[..., Any] = relaxc.comm_hook, of: Any = None) -> nn.Module:
    """Wrap `module` with small buckets. The Exchange is made from `of`, or else from the wrapper."""
    model = DistributedDataParallel(module, bucket_cap_mb=1e-4, find_unused_parameters=True)
    model.register_comm_hook(relaxc.Exchange(loops.plan(loops.EXACT), model if of is None else of), hook)
    return model


def assert_means(model: nn.Module, factor: float = 1.0) -> None:
    wanted = loops.mean_alone(loops.mlp(), dist.get_world_size(), lambda alone, rank: loops.backward(alone, rank, 0))
    loops.backward(model, dist.get_rank(), 0)
    loops.close(loops.gradients(model), [factor * mean for mean in wanted])


def within_other_hooks(rank: int, _workers: int) -> None:
    def doubling(state, bucket):
        return relaxc.comm_hook(state, bucket).then(lambda future: 2 * future.value())

    def waiting(state, bucket):
        return relaxc.comm_hook(state, bucket).wait()

    assert_means(wrapped(loops.mlp(), doubling), factor=2)
    model = wrapped(loops.mlp(), fp16_compress_wrapper(relaxc.comm_hook))
    assert "is float16" in loops.refused("RX0640", lambda: loops.backward(model, rank, 0))
    loops.refused("RX0641", lambda: loops.backward(wrapped(loops.mlp(), waiting), rank, 0))


def test_a_hook_around_it_gets_the_means_or_an_error(pool: Pool) -> None:
    pool.run(within_other_hooks, 2)


def wrong_states(rank: int, _workers: int) -> None:
    module = loops.mlp()
    larger = [*module.parameters(), torch.ones(3)]
    for of, message in ((loops.mlp(), "was not made for"), (larger, "no gradients for 1 of the Exchange's 7")):
        assert message in loops.refused("RX0640", lambda: loops.backward(wrapped(module, of=of), rank, 0))  # noqa: B023
        module = loops.mlp()
        larger[:-1] = module.parameters()
    model = DistributedDataParallel(module)
    model.register_comm_hook(None, relaxc.comm_hook)
    loops.refused("RX0640", lambda: loops.backward(model, rank, 0))


def test_a_state_for_other_parameters_is_refused(pool: Pool) -> None:
    pool.run(wrong_states, 2)


class SumOfDtypes(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.weights = nn.ParameterList(torch.ones(3, dtype=t) for t in (torch.float32, torch.float64, torch.bfloat16))

    def forward(self, factor: torch.Tensor) -> torch.Tensor:
        return sum((factor * weight).sum() for weight in self.weights)


def with_static_graph(rank: int, _workers: int, further: int) -> None:
    """Each dtype has its own bucket. The Exchange has `further` tensors that DDP doesn't train."""

    module = SumOfDtypes()
    model = DistributedDataParallel(module, static_graph=True)
    tensors = [*module.parameters(), *(torch.ones(3) for _ in range(further))]
    model.register_comm_hook(relaxc.Exchange(loops.plan(loops.EXACT), tensors), relaxc.comm_hook)
    loss = model(torch.tensor(float(rank)))
    if further:
        assert "no gradients for 1 of the Exchange's 4" in loops.refused("RX0640", loss.backward)
    else:
        loss.backward()
        assert all(weight.grad.tolist() == [0.5] * 3 for weight in module.weights)


@pytest.mark.slow
def test_a_static_graph_with_several_buckets_gets_its_means_or_an_error(pool: Pool) -> None:
    for further in (0, 1):
        pool.run(with_static_graph, 2, further)


def with_gaps(rank: int, workers: int) -> None:
    module = loops.mlp()
    wanted = loops.mean_alone(module, workers, lambda alone, other: loops.backward(alone, other, 0))
    module[0].weight = nn.Parameter(module[0].weight.detach().repeat_interleave(2, dim=1)[:, ::2])
    loops.backward(wrapped(module), rank, 0)
    loops.close(loops.gradients(module), wanted)
    embedding = wrapped(nn.Embedding(4, 4, sparse=True))
    loops.refused("RX0406", embedding(torch.tensor([rank])).sum().backward)


def test_a_parameter_with_gaps_gets_its_mean_and_a_sparse_gradient_an_error(pool: Pool) -> None:
    pool.run(with_gaps, 2)


def compiled_in_subgroup(rank: int, _workers: int) -> None:
    loops.backward(alone := loops.mlp(), rank, 0)
    model = DistributedDataParallel(loops.mlp(), process_group=dist.new_subgroups(1)[0])
    compiled = torch.compile(model, backend="eager")
    model.register_comm_hook(relaxc.Exchange(loops.plan(loops.EXACT), compiled), relaxc.comm_hook)
    loops.backward(model, rank, 0)
    loops.close(loops.gradients(model), loops.gradients(alone))


def test_the_exchange_of_a_compiled_model_has_the_group_of_ddp(pool: Pool) -> None:
    pool.run(compiled_in_subgroup, 2)


def interrupted(rank: int, _workers: int) -> None:
    module = loops.mlp()
    exchange = relaxc.Exchange(loops.plan(loops.EXACT), module)

    def backward_in_new_wrapper() -> None:
        model = DistributedDataParallel(module, bucket_cap_mb=1e-4, find_unused_parameters=True)
        model.register_comm_hook(exchange, relaxc.comm_hook)
        loops.backward(model, rank, 0)

    with module[0].weight.register_hook(lambda _: 1 / 0):
        loops.refused("division by zero", backward_in_new_wrapper)
    gc.collect()
    for call in (exchange.state_dict, backward_in_new_wrapper):
        assert "an exception ended the last backward pass" in loops.refused("RX0612", call)
    exchange.close()


def test_the_errors_after_an_exception_in_backward_name_it(pool: Pool) -> None:
    pool.run(interrupted, 2)


def within_the_wrapper(rank: int, _workers: int) -> None:
    """`relaxc run` gives torch's class the same constructor and the same `register_comm_hook`."""
    with simulated_link("ab", SLOW_LINK) as link:
        model = relaxc.DistributedDataParallel(loops.mlp())
        model.register_comm_hook(relaxc.Exchange(loops.plan(loops.EXACT), model), relaxc.comm_hook)
        for _ in range(20):
            model.zero_grad()
            assert_means(model)
        assert not model.is_attached
        assert rank or any("through relaxc.comm_hook" in line for line in link.lines), link.lines
    named = relaxc.DistributedDataParallel(loops.mlp(), spec=loops.plan("four_bits"))
    exchange = relaxc.Exchange(loops.plan(loops.EXACT), named)
    assert "two specs" in loops.refused("RX0457", lambda: named.register_comm_hook(exchange, relaxc.comm_hook))


def test_autotuning_keeps_the_hook_and_a_named_spec_refuses_it(pool: Pool) -> None:
    pool.run(within_the_wrapper, 2)


def accumulation(rank: int, workers: int) -> None:
    def two_passes(model: nn.Module, of_rank: int) -> None:
        for iteration in range(2):
            loops.backward(model, of_rank, iteration)

    model = wrapped(loops.mlp())
    with model.no_sync():
        loops.backward(model, rank, 0)
    loops.backward(model, rank, 1)
    loops.close(loops.gradients(model), loops.mean_alone(loops.mlp(), workers, two_passes))
    reference = weakref.ref(model)
    del model
    gc.collect()
    assert reference() is None


def test_no_sync_accumulates_and_the_hook_keeps_no_model_alive(pool: Pool) -> None:
    pool.run(accumulation, 2)
