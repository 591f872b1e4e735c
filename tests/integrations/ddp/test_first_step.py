"""What a script may do under a named spec before its first step, and without an optimizer. DDP is the reference."""

import copy
from typing import Any

import loops
import pytest
import torch
import torch.distributed as dist
from cases import some_of
from families import FAMILIES
from log_lines import warned
from pool import Pool
from pretended_hosts import on_host
from torch import nn
from torch.nn.parallel import DistributedDataParallel as TorchDDP

import relaxc


def wrap(module: nn.Module, spec: str, **arguments: Any) -> relaxc.DistributedDataParallel:
    return relaxc.DistributedDataParallel(module, spec=loops.plan(spec), **arguments)


def train(model: nn.Module, optimizer: torch.optim.Optimizer, rank: int) -> list[torch.Tensor]:
    for t in range(3):
        loops.step(model, optimizer, rank, t)
    return loops.weights(model)


# --- without an optimizer


def updated_by_hand(rank: int, _workers: int, spec: str) -> None:
    with on_host("aabb", rank):
        model, reference = wrap(loops.mlp(), spec), wrap(loops.mlp(), spec)
        with warned() as messages:
            for t in range(3):
                model.zero_grad()
                loops.backward(model, rank, t)
                for weight in model.parameters():
                    weight.detach().add_(weight.grad, alpha=-0.1)
        loops.same(loops.weights(model), train(reference, torch.optim.SGD(reference.parameters(), 0.1), rank))
    assert model.relaxed.stats()["exchanges"] == model.relaxed.iterations == 3 and not messages


@pytest.mark.parametrize("workers", some_of([2, 4], 2))
@pytest.mark.parametrize("spec", some_of(["allreduce", "four_bits", loops.CODED], "four_bits"))
def test_compression_gives_the_same_bits_without_an_optimizer(pool: Pool, spec: str, workers: int) -> None:
    pool.run(updated_by_hand, workers, spec)


def with_later_objects(rank: int, _workers: int) -> None:
    model = wrap(loops.mlp(), loops.CODED)
    loops.backward(model, rank, 0)
    optimizer, scaler = loops.sgd(model), torch.amp.GradScaler("cpu")
    optimizer.zero_grad()
    scaler.scale(loops.loss(model, loops.batch(rank, 1))).backward()
    scaler.step(optimizer)  # This spec refuses a scaler that it doesn't follow.
    assert "relaxc" in optimizer.state_dict()


def test_the_plan_follows_an_optimizer_and_a_scaler_that_come_after_a_backward_pass(pool: Pool) -> None:
    pool.run(with_later_objects, 2)


# --- an evaluation on one rank


def evaluated_alone(rank: int, _workers: int, mode: str, start: str) -> None:
    reference, model = wrap(loops.mlp(), "four_bits"), wrap(loops.mlp(), "four_bits")
    of_reference, optimizer = loops.sgd(reference), loops.sgd(model)
    if "attached" in start:
        model.attach()
    if "resumed" in start:
        train(reference, of_reference, rank)
        model.load_state_dict(reference.state_dict())
        optimizer.load_state_dict(copy.deepcopy(of_reference.state_dict()))
    model.train(mode == "train")
    if rank == 0:
        model(torch.ones(1, 6))
    dist.barrier()
    loops.same(train(model, optimizer, rank), train(reference, of_reference, rank))


@pytest.mark.parametrize("mode", some_of(["eval", "train"], "eval"))
@pytest.mark.parametrize("start", ["new", "resumed", "attached and resumed"])
def test_one_rank_may_evaluate_with_gradients_before_the_first_step(pool: Pool, mode: str, start: str) -> None:
    pool.run(evaluated_alone, 2, mode, start)


# --- buffers


class Counting(nn.Linear):
    """Records its buffer in each forward pass, and then changes the buffer differently on each rank."""

    def __init__(self) -> None:
        super().__init__(6, 3)
        self.register_buffer("count", torch.zeros(()))
        self.seen: list[float] = []

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        self.seen.append(self.count.item())
        self.count += 1 + dist.get_rank()
        return super().forward(x)


def seen_buffers(model: Any, rank: int, evaluating_ranks: int, has_closure: bool) -> list[float]:
    optimizer = loops.sgd(model)
    if rank == 0:
        model.module.count = torch.tensor(5.0)
    if rank < evaluating_ranks:
        with torch.no_grad():
            model(torch.ones(1, 6))
    for _ in range(2):
        if has_closure:
            optimizer.step(lambda: loops.backward(model, rank, 0))
        else:
            loops.step(model, optimizer, rank, 0)
    return [*model.module.seen, model.module.count.item()]


def with_buffer(rank: int, workers: int, spec: str, has_closure: bool) -> None:
    for evaluating_ranks in (0, 1, workers):
        models = TorchDDP(Counting()), wrap(Counting(), spec)
        of_ddp, found = (seen_buffers(model, rank, evaluating_ranks, has_closure) for model in models)
        assert found == of_ddp and found[0] == 5
        models[1].detach()


@pytest.mark.parametrize("has_closure", [False, True])
@pytest.mark.parametrize("spec", some_of(["exact", "compressed", "delayed", "low_rank"], "compressed", "delayed"))
def test_each_forward_pass_has_the_buffers_that_it_has_under_ddp(pool: Pool, spec: str, has_closure: bool) -> None:
    pool.run(with_buffer, 2, FAMILIES.get(spec, spec), has_closure)


def with_cache(rank: int, _workers: int) -> None:
    module = loops.mlp()
    module.register_buffer("cache", torch.zeros(0), persistent=False)
    module.register_forward_pre_hook(lambda *_: setattr(module, "cache", torch.ones(1 + rank)))
    model = wrap(module, "four_bits", broadcast_buffers=False)
    train(model, loops.sgd(model), rank)
    assert model.is_attached and len(module.cache) == 1 + rank


def test_the_first_forward_pass_may_give_a_buffer_another_size_on_each_rank(pool: Pool) -> None:
    pool.run(with_cache, 2)
