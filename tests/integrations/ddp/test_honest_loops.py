"""Loops that are right under DDP get no error and no false warning from the wrapper."""

import copy
import pickle
from collections.abc import Callable

import loops
import pytest
import torch
import torch.distributed as dist
from log_lines import warned
from pool import Pool
from torch import nn
from torch.nn.utils import prune

import relaxc

LOCAL = "relax with local_sgd { period = 3 }"


def wrap(module: nn.Module, spec: str) -> relaxc.DistributedDataParallel:
    return relaxc.DistributedDataParallel(module, spec=loops.plan(spec), advise=False)


def train(model: nn.Module, optimizer: torch.optim.Optimizer, rank: int, steps: int = 6) -> None:
    for t in range(steps):
        loops.step(model, optimizer, rank, t)


def averaging_optimizer(model: relaxc.DistributedDataParallel, rank: int) -> None:
    train(model, torch.optim.ASGD(model.parameters()), rank)


def second_optimizer_with_a_state(model: relaxc.DistributedDataParallel, rank: int) -> None:
    train(model, loops.sgd(model), rank, 2)
    train(model, torch.optim.Adagrad(model.parameters()), rank)


def pruning(model: relaxc.DistributedDataParallel, rank: int) -> None:
    train(model, optimizer := loops.sgd(model), rank, 2)
    prune.identity(model.module[0], "weight")
    train(model, optimizer, rank, 4)


def evaluation_before_the_first_step(model: relaxc.DistributedDataParallel, rank: int) -> None:
    optimizer = loops.sgd(model)
    with torch.inference_mode(), model.relaxed.consensus():
        model(loops.batch(rank, 0)[0])
    train(model, optimizer, rank)


def weights_switched_after_a_resume(model: relaxc.DistributedDataParallel, rank: int) -> None:
    """A schedule-free optimizer is saved in evaluation mode, and its train() changes the weights. A period restarts."""
    train(model, optimizer := loops.sgd(model), rank, 2)
    model.relaxed.load_state_dict(copy.deepcopy(model.relaxed.state_dict()))
    model.module[0].weight.data.mul_(0.5)
    train(model, optimizer, rank, 6)


def run_loop(rank: int, workers: int, loop: Callable[..., None], spec: str) -> None:
    model = wrap(loops.mlp(), spec)
    with warned() as lines:
        loop(model, rank)
    assert not lines
    assert b"relaxc." not in pickle.dumps(model.module)
    model.detach()
    assert b"relaxc" not in pickle.dumps(model.module)
    loops.same(*loops.everywhere(loops.weights(model), workers))


@pytest.mark.slow
@pytest.mark.parametrize("spec", ["four_bits", LOCAL])
@pytest.mark.parametrize(
    "loop",
    [
        averaging_optimizer, second_optimizer_with_a_state, pruning, evaluation_before_the_first_step,
        weights_switched_after_a_resume,
    ],
)  # fmt: skip
def test_a_loop_ends_with_equal_weights(pool: Pool, loop: Callable[..., None], spec: str) -> None:
    pool.run(run_loop, 2, loop, spec)


def gan(rank: int, _workers: int, spec: str, freezes: bool) -> list[torch.Tensor]:
    generator, critic = wrap(loops.mlp(), spec), wrap(nn.Linear(3, 1), spec)
    generator_optimizer, critic_optimizer = loops.sgd(generator), loops.sgd(critic)
    for t in range(6):
        noise, real = loops.batch(rank, t)
        fake = generator(noise)
        critic_optimizer.zero_grad()
        critic.requires_grad_(True)
        (critic(real) - critic(fake.detach())).mean().backward()
        critic_optimizer.step()
        generator_optimizer.zero_grad()
        critic.requires_grad_(not freezes)
        critic(fake).mean().backward()
        generator_optimizer.step()
    generator.detach()
    critic.detach()
    return [*loops.weights(generator), *loops.weights(critic)]


@pytest.mark.parametrize("spec", [LOCAL, "dpsgd"])
def test_the_gradients_that_a_gan_drops_have_no_effect(pool: Pool, spec: str) -> None:
    loops.same(pool.run(gan, 2, spec, False)[0], pool.run(gan, 2, spec, True)[0])


def call_after_the_end(rank: int, _workers: int, spec: str) -> None:
    model = wrap(loops.mlp(), spec)
    train(model, loops.sgd(model), rank, 2)
    with pytest.MonkeyPatch.context() as patch:  # as after destroy_process_group(); the pool still needs its group
        patch.setattr(dist.distributed_c10d._world, "default_pg", None)
        assert not dist.is_initialized()
        model(loops.batch(rank, 0)[0])
    model.detach()


@pytest.mark.parametrize("spec", ["four_bits", LOCAL])
def test_the_model_can_be_called_without_a_process_group(pool: Pool, spec: str) -> None:
    pool.run(call_after_the_end, 2, spec)


def advice_after_a_change(rank: int, _workers: int) -> str:
    train(model := wrap(loops.mlp(), loops.EXACT), optimizer := loops.sgd(model), rank, 1)
    model.module[0].bias = nn.Parameter(torch.zeros(16))
    return loops.refused("RX0413", lambda: train(model, optimizer, rank, 1))


def test_a_user_of_the_wrapper_gets_advice_without_attach(pool: Pool) -> None:
    for message in pool.run(advice_after_a_change, 2):
        assert "wrap the model in DistributedDataParallel again" in message and "attach" not in message
