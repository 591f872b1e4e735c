"""Scripts that train with DDP, and have unusual models, make new scalers or optimizers, or join with an optimizer."""

import copy
from typing import Any

import loops
import pytest
import torch
from autotuning import FAST_LINK, SLOW_LINK, assert_equal_on_all_ranks, train
from cases import pairs, some_of
from families import FAMILIES
from pool import Pool
from pretended_hosts import on_host
from simulated_link import simulated_link
from torch import nn
from torch.distributed.algorithms.join import Join

import relaxc

SPECS = {**FAMILIES, "late updates": "late_updates"}
MIXED = 'relax gradients for "0.*" { compress = 8bit }\nrelax updates { every = 2 }'


def wrap(family: str) -> relaxc.DistributedDataParallel:
    return relaxc.DistributedDataParallel(loops.mlp(), spec=loops.plan(SPECS[family]), advise=False, timeout=60)


def scaled_step(model: Any, optimizer: Any, scaler: Any, batch: loops.Batch) -> None:
    optimizer.zero_grad()
    scaler.scale(loops.loss(model, batch)).backward()
    scaler.step(optimizer)
    scaler.update()


def with_probe(rank: int, _workers: int, family: str, has_scaler: bool) -> None:
    """Rank 0 alone makes a probe with a scaler in step 2, and trains the probe from step 4 on."""
    results = []
    for has_probe in (False, True):
        model = wrap(family)
        optimizer, scaler = loops.sgd(model), torch.amp.GradScaler("cpu", 8.0, enabled=has_scaler)
        for t in range(9):
            if t == 7:
                optimizer = loops.sgd(model)  # The new attach must not take the probe's scaler.
            scaled_step(model, optimizer, scaler, loops.batch(rank, t))
            if has_probe and rank == 0 and t == 2:
                probe = loops.mlp(1)
                probe_objects = probe, loops.sgd(probe), torch.amp.GradScaler("cpu")
            if has_probe and rank == 0 and t >= 4:
                scaled_step(*probe_objects, loops.batch(9, t))
        model.detach()
        results.append(loops.weights(model))
        del model, scaler
    if family != "asynchronous":
        loops.same(*results)


@pytest.mark.parametrize(("family", "has_scaler"), pairs(some_of(SPECS, "compressed", "diloco"), [True, False]))
def test_one_rank_trains_a_probe_with_its_own_scaler(pool: Pool, family: str, has_scaler: bool) -> None:
    pool.run(with_probe, 2, family, has_scaler)


def second_phase(rank: int, _workers: int, family: str) -> None:
    """Each new optimizer has other groups, and makes the same updates as the first one."""
    results = []
    for counts in ([1, 1, 1], [1, 3, 2]):
        model = wrap(family)
        parameters, attached = list(model.parameters()), set()
        for phase, count in enumerate(counts):
            optimizer = torch.optim.SGD([{"params": parameters[n::count]} for n in reversed(range(count))], lr=0.1)
            for t in range(5):
                loops.step(model, optimizer, rank, 5 * phase + t)
            attached.add(model.relaxed)
        assert len(attached) == 1 and model.relaxed.iterations == 15
        model.detach()
        results.append(loops.weights(model))
    if family != "asynchronous":
        loops.close(*results)


@pytest.mark.parametrize("family", some_of(SPECS, "late updates", "streaming"))
def test_a_new_optimizer_may_have_other_groups(pool: Pool, family: str) -> None:
    pool.run(second_phase, 2, family)


def with_loaded_optimizer(rank: int, _workers: int, family: str) -> None:
    """The script rebuilds its optimizer from a checkpoint of the present step, and later of an earlier step."""
    model = wrap(family)
    optimizer = loops.sgd(model)
    results, saved = [], []
    for t in range(9):
        if t == 6:
            saved = copy.deepcopy([model.state_dict(), optimizer.state_dict()])
        loops.step(model, optimizer, rank, t)
    results.append(loops.weights(model))
    for steps in (range(6, 9), range(6, 6), range(6, 9)):
        optimizer = loops.sgd(model)
        for item, state in zip((model, optimizer), copy.deepcopy(saved), strict=True):
            item.load_state_dict(state)
        model.attach()
        for t in steps:
            loops.step(model, optimizer, rank, t)
        if steps:
            loops.same(loops.weights(model), results[0])
    model.detach()


@pytest.mark.parametrize("family", some_of([f for f in SPECS if f != "asynchronous"], "diloco", "streaming"))
def test_a_new_optimizer_resumes_from_the_state_that_it_has_loaded(pool: Pool, family: str) -> None:
    pool.run(with_loaded_optimizer, 2, family)


def with_hosts(rank: int, workers: int) -> None:
    """The plan sends both gradients and updates, and each host is a worker."""
    with on_host("aabb", rank):
        model = relaxc.DistributedDataParallel(loops.mlp(), spec=loops.plan(MIXED), timeout=60)
        for steps in (range(3), range(3, 7)):
            optimizer = torch.optim.SGD(model.parameters(), 0.1)
            for t in steps:
                loops.step(model, optimizer, rank, t)
    assert model.relaxed.stats()["workers"] == 2
    model.detach()
    first, *others = loops.everywhere(loops.weights(model), workers)
    for weights in others:  # The rounds count from the restart, so the last step has ended a round.
        loops.same(weights, first)


@pytest.mark.slow
def test_a_new_optimizer_restarts_a_mixed_plan_on_two_hosts(pool: Pool) -> None:
    pool.run(with_hosts, 4)


def with_different_optimizers(rank: int, _workers: int) -> None:
    model = wrap("compressed")
    loops.step(model, loops.sgd(model), rank, 0)
    optimizer = loops.sgd(model, lr=0.1 + rank)
    assert "setting of an optimizer" in loops.refused("RX0601", lambda: loops.step(model, optimizer, rank, 1))
    model.detach()


def test_new_optimizers_that_differ_are_refused(pool: Pool) -> None:
    pool.run(with_different_optimizers, 2)


def join_with_zero(rank: int, workers: int, family: str, batches: tuple[int, int]) -> None:
    from torch.distributed.optim import ZeroRedundancyOptimizer

    model = wrap(family)
    optimizer = ZeroRedundancyOptimizer(model.parameters(), torch.optim.AdamW, lr=0.01)
    model.attach(check_every=2)
    with Join([model, optimizer]):
        for t in range(batches[rank]):
            loops.step(model, optimizer, rank, t)
    model.detach()
    loops.same(*loops.everywhere(loops.weights(model), workers))


@pytest.mark.parametrize(("family", "batches"), [("exact", (2, 5)), ("compressed", (3, 0))])
def test_join_takes_a_zero_redundancy_optimizer(pool: Pool, family: str, batches: tuple[int, int]) -> None:
    pool.run(join_with_zero, 2, family, batches)


class WithCritic(nn.Module):
    """Overrides `parameters()` to leave out the critic, which has its own optimizer in many scripts."""

    def __init__(self) -> None:
        super().__init__()
        self.generator, self.critic = loops.mlp(), nn.Linear(3, 3)

    def parameters(self) -> list[nn.Parameter]:
        return list(self.generator.parameters())

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        return self.critic(self.generator(inputs))


def with_own_parameters(_rank: int, _workers: int, wait: float, spec: str | None) -> None:
    with simulated_link("ab", wait) as link:
        plain = nn.parallel.DistributedDataParallel(WithCritic())
        model = relaxc.DistributedDataParallel(WithCritic(), spec=spec and loops.plan(spec))
        for each in (plain, model):
            train(each, loops.sgd(each, lr=0.01), link, 12)
    assert model.is_attached == (wait == SLOW_LINK)
    assert_equal_on_all_ranks(model.parameters())
    loops.close(loops.weights(model), loops.weights(plain), 0.01 if model.is_attached else 0.0)
    model.detach()


@pytest.mark.parametrize(("wait", "spec"), [(FAST_LINK, None), (SLOW_LINK, None), (SLOW_LINK, "four_bits")])
def test_a_model_may_override_its_method_parameters(pool: Pool, wait: float, spec: str | None) -> None:
    pool.run(with_own_parameters, 2, wait, spec)


def interrupt_backward(model: Any) -> None:
    """Let a backward pass fail after DDP's first buckets, and reset DDP so that the script can go on."""
    with model.module[0].weight.register_hook(lambda _: 1 / 0), pytest.raises(ZeroDivisionError):
        loops.backward(model, 0, 0)
    torch.distributed.barrier()
    model.reducer._reset_state()


def with_exception(_rank: int, _workers: int, wait: float) -> None:
    with simulated_link("ab", wait) as link:
        wrappers = nn.parallel.DistributedDataParallel, relaxc.DistributedDataParallel
        plain, model = (each(loops.mlp(), bucket_cap_mb=1e-4) for each in wrappers)
        for each in (plain, model):
            train(each, loops.sgd(each), link, 8)
            interrupt_backward(each)
        if wait == SLOW_LINK:
            loops.refused("RX0612", lambda: loops.backward(model, 0, 0))
            return
        for each in (plain, model):
            train(each, loops.sgd(each), link, 5)
    loops.same(loops.weights(model), loops.weights(plain))


@pytest.mark.parametrize("wait", [FAST_LINK, SLOW_LINK])
def test_after_an_exception_in_backward_ddp_goes_on_and_a_plan_raises_an_error(pool: Pool, wait: float) -> None:
    pool.run(with_exception, 2, wait)
