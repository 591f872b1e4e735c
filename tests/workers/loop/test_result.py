"""Between two iterations the model holds the spec's result, and weights that the script loads are the truth."""

from __future__ import annotations

import copy
from collections.abc import Callable
from itertools import product
from typing import Any
from unittest.mock import patch

import loops
import pytest
import torch
import torch.distributed as dist
from families import FAMILIES
from log_lines import warned
from pool import Pool
from torch import nn
from waiting import repeat_until_all, time_out

import relaxc
from relaxc.errors import ExchangeError
from relaxc.training.runner import writes

SPECS = {
    **FAMILIES, "updates": "late_updates", "late outer step": "relax updates { every = 2, delay = 3 }",
    "asynchronous updates": "relax updates { every = 2, delay = async }",
}  # fmt: skip
WITH_RESULT = ["delayed", "diloco", "streaming", "updates", pytest.param("late outer step", marks=pytest.mark.slow)]
SYNCHRONOUS = ["compressed", "delayed", "local", "diloco", "streaming", "gossip", "updates"]


def attached(family: str, model: nn.Module | None = None) -> tuple[Any, Any, relaxc.AttachedPlan]:
    if model is None:
        model = loops.mlp()
        model[0].weight.data = model[0].weight.data.t().contiguous().t()  # another order in memory
    optimizer = loops.sgd(model)
    return model, optimizer, loops.plan(SPECS[family]).attach(model, optimizer)


def train(rank: int, family: str, between: Callable[[Any], object] = lambda _: None) -> list[torch.Tensor]:
    """Return the own weights and the result after 9 steps. Only an old result may cause a warning."""
    model, optimizer, relaxed = attached(family)
    with warned() as lines:
        for t in range(9):
            loops.step(model, optimizer, rank, t)
            between(model)
    assert not [line for line in lines if "lack the last" not in line], lines
    own, shown = loops.own_weights(model), loops.weights(model)
    relaxed.detach()
    loops.same(loops.weights(model), shown)
    return own + shown


def assert_equal_everywhere(tensors: list[torch.Tensor], workers: int) -> None:
    for other in loops.everywhere(tensors, workers):
        loops.same(other, tensors)


def one_model(rank: int, workers: int, family: str) -> None:
    seen: list[torch.Tensor] = []

    def evaluate(model: nn.Module) -> None:
        shown = loops.weights(model)
        model.eval()
        loops.loss(model, loops.batch(0, 0))  # without no_grad()
        model.train()
        loops.same(list(model.state_dict().values()), shown)
        seen.extend(shown)

    found = train(rank, family, evaluate)
    assert_equal_everywhere(seen, workers)
    loops.same(found, train(rank, family))
    assert not torch.equal(found[0], found[6]) and not torch.equal(found[6], loops.mlp()[0].weight)


@pytest.mark.parametrize("family", WITH_RESULT)
def test_all_workers_see_the_result_and_train_on_with_the_same_bits(pool: Pool, family: str) -> None:
    pool.run(one_model, 2, family)


def swaps_of_a_step(rank: int, _workers: int, family: str) -> None:
    model, optimizer, relaxed = attached(family)
    loops.step(model, optimizer, rank, 0)
    programs = relaxed._worker.runner.programs
    with torch.profiler.profile() as swap:
        programs.hide_result()
        programs.complete_step(programs.per_optimizer[0])
    with torch.profiler.profile() as step:
        loops.step(model, optimizer, rank, 1)
    relaxed.detach()
    kernels = [f"relaxc::{name}/bucket{r.bucket.number}" for name in ("hide", "show") for r in programs.result_buckets]
    assert [event.name for event in swap.events()] == kernels
    assert [event.name for event in step.events() if event.name in kernels] == kernels


@pytest.mark.parametrize("family", ["delayed", "diloco", "updates"])
def test_a_step_swaps_once_with_generated_kernels_alone(pool: Pool, family: str) -> None:
    """tests/kernels/test_swap_kernels.py counts the bytes of these kernels."""
    pool.run(swaps_of_a_step, 2, family)


def converted(rank: int, _workers: int) -> None:
    model, optimizer, relaxed = attached("updates")
    loops.step(model, optimizer, rank, 0)
    model.double()
    loops.refused("RX0409", lambda: model(torch.ones(6).double()))
    relaxed.detach()


def test_a_converted_model_is_refused_before_a_kernel_writes_to_it(pool: Pool) -> None:
    pool.run(converted, 2)


def without_lead(rank: int, _workers: int) -> None:
    model = nn.Linear(1, 1, bias=False)
    nn.init.zeros_(model.weight)
    optimizer = torch.optim.SGD(model.parameters(), lr=1, momentum=0.75)
    relaxed, wanted = loops.plan(SPECS["delayed"]).attach(model, optimizer), 0.0
    for t in range(5):
        optimizer.zero_grad()
        model(torch.ones(1)).backward()
        optimizer.step()
        wanted -= 4 * (1 - 0.75**t)
        assert model.weight.item() == wanted
    relaxed.detach()


def test_the_result_of_a_compensated_delay_is_the_sum_of_the_updates(pool: Pool) -> None:
    pool.run(without_lead, 2)


def interrupted(rank: int, workers: int, ending: str) -> None:
    model, optimizer, relaxed = attached("delayed")
    for t in range(4):
        loops.step(model, optimizer, rank, t)
    result = loops.weights(model)
    optimizer.register_step_pre_hook(lambda *_: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        loops.step(model, optimizer, rank, 4)
    if ending == "state_dict":
        relaxed.load_state_dict(relaxed.state_dict())
    relaxed.detach()
    loops.close(loops.weights(model), result)


@pytest.mark.parametrize("ending", ["detach", "state_dict"])
def test_a_step_that_fails_leaves_the_result_of_the_step_before(pool: Pool, ending: str) -> None:
    pool.run(interrupted, 2, ending)


def evaluated_after_an_edit(rank: int, _workers: int, family: str) -> None:
    model, optimizer, relaxed = attached(family, loops.mlp())
    for t in range(4):
        loops.step(model, optimizer, rank, t)
    loops.backward(model, rank, 4)
    model[0].weight.data[0, 1] = 1e-20  # far smaller than its difference from the result, and not in the sample
    own = loops.weights(model)
    with torch.no_grad():
        loops.loss(model, loops.batch(0, 0))
    loops.same(loops.weights(model), own)
    relaxed.detach()


@pytest.mark.parametrize("family", ["delayed", "updates"])
def test_an_evaluation_keeps_the_bits_of_own_weights_that_were_edited(pool: Pool, family: str) -> None:
    pool.run(evaluated_after_an_edit, 2, family)


def compared(rank: int, _workers: int) -> None:
    model = loops.mlp()
    optimizer = loops.sgd(model)
    relaxed = loops.plan(SPECS["updates"]).attach(model, optimizer, check_every=2)
    for t in range(8):
        model[0].bias.data[0] *= 1 - rank / 2 if t == 7 else 1
        loops.step(model, optimizer, rank, t)
    with pytest.raises(ExchangeError, match=r"RX0605.* after iteration 8: state common of 0.bias"):
        loops.step(model, optimizer, rank, 8)
    relaxed.detach()


def test_the_check_of_the_replicas_compares_a_result_that_only_the_model_holds(pool: Pool) -> None:
    pool.run(compared, 2)


def swapped(rank: int, _workers: int, family: str) -> None:
    def swap(model: nn.Module) -> None:
        current = copy.deepcopy(model.state_dict())
        if rank == 0:
            model.load_state_dict({name: value / 2 for name, value in current.items()})
            with torch.no_grad():
                loops.loss(model, loops.batch(0, 0))
            model.load_state_dict(current)

    wanted = train(rank, family)
    loops.same(train(rank, family, swap), wanted)
    loops.same(train(rank, family, lambda model: model.load_state_dict(model.state_dict())), wanted)


@pytest.mark.parametrize("family", SYNCHRONOUS)
def test_a_swap_on_one_worker_and_a_load_of_the_same_weights_change_nothing(pool: Pool, family: str) -> None:
    pool.run(swapped, 2, family)


def clamped(rank: int, workers: int, family: str) -> None:
    def clamp(model: nn.Module) -> None:
        with torch.no_grad():
            model[0].weight.clamp_(-0.1, 0.1)

    model, optimizer, relaxed = attached(family)
    loops.step(model, optimizer, rank, 0)
    before, own = loops.weights(model), loops.own_weights(model)
    clamp(model)
    after = loops.weights(model)
    loops.close(loops.own_weights(model), [o + a - b for o, a, b in zip(own, after, before, strict=True)])
    loops.close(loops.weights(model), after)
    relaxed.detach()
    assert_equal_everywhere(train(rank, family, clamp)[6:], workers)


@pytest.mark.parametrize("family", WITH_RESULT)
def test_a_clamp_changes_the_result_and_the_own_weights(pool: Pool, family: str) -> None:
    pool.run(clamped, 2, family)


def write(model: nn.Module, values: list[torch.Tensor], how: str) -> None:
    state = dict(zip(model.state_dict(), values, strict=True)) if how != "data" else {}
    if how == "in place":  # as torch.distributed.checkpoint loads
        state = {name: tensor.copy_(state[name]) for name, tensor in model.state_dict().items()}
    if how != "data" and (how != "broadcast" or dist.get_rank() == 0):
        model.load_state_dict(state)
    for parameter, value in zip(model.parameters(), values, strict=True):
        if how == "data":
            parameter.data.copy_(value)
        elif how == "broadcast":
            dist.broadcast(parameter.data, 0)


def loaded(rank: int, _workers: int, family: str, how: str, after: str) -> None:
    """The load comes at the end of a period. With gossip, rank 0 loads the weights that it has."""
    model, optimizer, relaxed = attached(family, loops.mlp())
    for t in range(8):
        loops.step(model, optimizer, rank, t)
    good = loops.everywhere(loops.weights(model), 2)[0] if family == "gossip" else loops.weights(loops.mlp(1))
    if after != "step":
        optimizer.zero_grad()
        loss = loops.loss(model, loops.batch(rank, 8))
    if after == "backward":
        loss.backward()
    write(model, good, how)
    optimizer.state.clear()
    write(fresh := loops.mlp(), good, "data")
    for t in range(5):
        loops.step(model, optimizer, rank, t)
    relaxed.detach()
    _, optimizer, relaxed = attached(family, fresh)
    if after == "backward":  # with local steps, a dropped pass is a step without an update
        loops.backward(fresh, rank, 8)
    for t in range(5):
        loops.step(fresh, optimizer, rank, t)
    relaxed.detach()
    loops.same(loops.weights(model), loops.weights(fresh))


@pytest.mark.parametrize(
    ("family", "how", "after"),
    [
        *((family, "load_state_dict", "step") for family in SYNCHRONOUS),
        *((family, "in place", "step") for family in ("delayed", "local")),
        *product(["delayed", "updates"], ["data", "broadcast"], ["step", "forward", "backward"]),
        ("streaming", "broadcast", "step"), ("local", "broadcast", "step"), ("updates", "load_state_dict", "backward"),
    ],
)  # fmt: skip
def test_training_after_a_load_is_like_a_new_run(pool: Pool, family: str, how: str, after: str) -> None:
    pool.run(loaded, 2, family, how, after)


def loaded_alone(rank: int, _workers: int, family: str) -> str:
    model = loops.mlp()
    optimizer = loops.sgd(model)
    relaxed = loops.plan(SPECS[family]).attach(model, optimizer, check_every=8)
    try:
        with patch.object(writes, "SILENT", 0.1):
            for t in range(16):
                if (rank, t) == (0, 5):
                    model.load_state_dict(loops.mlp(1).state_dict())
                loops.step(model, optimizer, rank, t)
        relaxed.detach()
    except ExchangeError as error:
        time_out(relaxed)  # as at the end of the process
        return error.code
    return ""


@pytest.mark.parametrize("family", ["delayed", "updates", "local", pytest.param("gossip", marks=pytest.mark.slow)])
def test_a_load_on_one_worker_ends_in_an_error_or_is_averaged(pool: Pool, family: str) -> None:
    assert pool.run(loaded_alone, 2, family)[0] == ("" if family == "local" else "RX0605")


def loaded_asynchronously(rank: int, _workers: int) -> None:
    """The outer momentum and the round in flight would move the loaded weights."""
    model, optimizer, relaxed = attached("asynchronous updates", loops.mlp())
    repeat_until_all(lambda: loops.step(model, optimizer, rank, 0), lambda: relaxed.stats()["applied"] > 1)
    model.load_state_dict(loops.mlp(1).state_dict())
    optimizer.param_groups[0]["lr"], applied = 0, relaxed.stats()["applied"]
    repeat_until_all(lambda: loops.step(model, optimizer, rank, 0), lambda: relaxed.stats()["applied"] > applied + 1)
    relaxed.detach()
    loops.same(loops.weights(model), loops.weights(loops.mlp(1)))


@pytest.mark.slow
def test_an_asynchronous_plan_starts_anew_after_a_load(pool: Pool) -> None:
    pool.run(loaded_asynchronously, 2)


def with_lookahead(_rank: int, _workers: int, family: str, how: str) -> float:
    """Return the final loss as a share of the first loss. After each step the weights go half of the way back."""
    model, optimizer, relaxed = attached(family, loops.mlp())
    slow, data = loops.weights(model), loops.batch(0, 0)
    with warned() as lines:
        for _ in range(60):
            loops.step(model, optimizer, 0, 0)
            slow = [torch.lerp(old, new, 0.5) for old, new in zip(slow, loops.weights(model), strict=True)]
            write(model, slow, how)
    relaxed.detach()
    assert not lines
    return (loops.loss(model, data) / loops.loss(loops.mlp(), data)).item()


@pytest.mark.parametrize(("family", "how"), [*product(["delayed", "updates"], ["load_state_dict", "data"])])
def test_a_loop_that_replaces_the_weights_after_each_step_trains(pool: Pool, family: str, how: str) -> None:
    first, second = pool.run(with_lookahead, 2, family, how)
    assert first == second < 0.1


def pass_without_a_step(rank: int, _workers: int, family: str) -> None:
    """The pass makes a saliency map. Afterwards the script swaps other weights in and out."""

    def look(model: nn.Module) -> None:
        data, other = loops.batch(0, 0), loops.mlp(1)
        with torch.no_grad():
            wanted = loops.loss(model, data)
        torch.autograd.grad(model(data[0].requires_grad_()).sum(), data[0])
        with torch.no_grad():
            assert loops.loss(model, data) == wanted
            own = loops.weights(model)
            write(model, loops.weights(other), "data")
            assert loops.loss(model, data) == loops.loss(other, data)
            write(model, own, "data")

    def train_and_look(between: Callable[[Any], object]) -> list[torch.Tensor]:
        model, optimizer, relaxed = attached(family, loops.mlp())
        for t in range(6):
            loops.step(model, optimizer, rank, t)
            between(model)
        relaxed.detach()
        return loops.weights(model)

    loops.same(train_and_look(look), train_and_look(lambda _: None))


@pytest.mark.parametrize("family", ["delayed", "updates"])
def test_an_evaluation_after_a_pass_without_a_step_sees_the_result(pool: Pool, family: str) -> None:
    pool.run(pass_without_a_step, 2, family)


def resumed(rank: int, _workers: int, family: str) -> None:
    model, optimizer, relaxed = attached(family)
    for t in range(9):
        if t == 5:
            saved = copy.deepcopy([each.state_dict() for each in (relaxed, model, optimizer)])
        loops.step(model, optimizer, rank, t)
    wanted = loops.own_weights(model)
    for each, state in zip((relaxed, model, optimizer), saved, strict=True):
        each.load_state_dict(state)
    for t in range(5, 9):
        loops.step(model, optimizer, rank, t)
    loops.same(loops.own_weights(model), wanted)
    relaxed.detach()


@pytest.mark.parametrize("family", WITH_RESULT)
def test_the_state_of_the_plan_has_the_own_weights(pool: Pool, family: str) -> None:
    pool.run(resumed, 2, family)


def warnings_of_a_save(rank: int, _workers: int, family: str, steps: int) -> list[str]:
    model, optimizer, relaxed = attached(family)
    with warned() as lines:
        for t in range(steps):
            loops.step(model, optimizer, rank, t)
        with relaxed.consensus():
            model.state_dict()
            assert not lines and not torch.equal(model[0].weight, loops.mlp()[0].weight)
        model.state_dict()
        relaxed.detach()
    return lines


def test_a_save_before_the_first_round_warns(pool: Pool) -> None:
    for (line,) in pool.run(warnings_of_a_save, 2, "diloco", 3):
        assert "lack the last 3 of 3 steps" in line
    assert pool.run(warnings_of_a_save, 2, "diloco", 5) == pool.run(warnings_of_a_save, 2, "updates", 1) == [[], []]


def evaluated_with_buffers(rank: int, workers: int) -> None:
    torch.manual_seed(0)
    model = relaxc.DistributedDataParallel(nn.Sequential(nn.Linear(6, 3), nn.BatchNorm1d(3)), spec="late_updates")
    optimizer = loops.sgd(model)
    for t in range(4):
        loops.step(model, optimizer, rank, t)
    first, second = loops.everywhere([model.module[1].running_mean], workers)
    assert not torch.equal(first[0], second[0])
    with torch.no_grad():
        assert_equal_everywhere([loops.loss(model.eval(), loops.batch(0, 9))], workers)
    model.detach()


def test_an_evaluation_through_the_wrapper_has_the_same_loss_on_all_workers(pool: Pool) -> None:
    pool.run(evaluated_with_buffers, 2)


def two_phases(rank: int, workers: int, order: int) -> None:
    model = loops.mlp()
    optimizers = [loops.sgd(model[0]), loops.sgd(model[2:])]
    relaxed = loops.plan(SPECS["updates"]).attach(model, optimizers[::order])
    for t in range(3):
        for part, optimizer in zip((model[0], model[2:]), optimizers, strict=True):
            model.zero_grad()
            loops.loss(model, loops.batch(rank, t)).backward(inputs=list(part.parameters()))
            optimizer.step()
        assert_equal_everywhere(loops.weights(model), workers)
    relaxed.detach()


@pytest.mark.parametrize("order", [1, -1])
def test_optimizers_that_step_after_different_passes_leave_one_model(pool: Pool, order: int) -> None:
    pool.run(two_phases, 2, order)


def train_on_changed_weights(rank: int, _workers: int, family: str, how: str) -> None:
    model, optimizer, relaxed = attached(family)
    copies: list[torch.Tensor] = []

    def quantize(*_: Any) -> None:
        copies[:] = loops.weights(model)
        for parameter in model.parameters():
            parameter.data.mul_(64).round_().div_(64)

    def run() -> None:
        for t in range(2 * writes.STEPS_BETWEEN_CHECKS):
            optimizer.zero_grad()
            if how == "before the pass":
                quantize()
            loops.backward(model, rank, t)
            for number, parameter in enumerate(model.parameters()):
                parameter.data.copy_(parameter.data.clamp(-0.05, 0.05) if how == "clamp" else copies[number])
            optimizer.step()

    if how == "in a hook":
        model.register_forward_pre_hook(quantize)
    if how == "before the pass":
        assert "puts the copy back" in loops.refused("RX0474", run)
    else:
        run()
        relaxed.detach()


@pytest.mark.parametrize("how", ["before the pass", "in a hook", "clamp"])
@pytest.mark.parametrize("family", ["delayed", "updates"])
def test_only_a_copy_of_the_result_must_not_be_put_back_before_the_step(pool: Pool, family: str, how: str) -> None:
    pool.run(train_on_changed_weights, 2, family, how)


def load_before_the_step(rank: int, workers: int, family: str) -> None:
    model, optimizer, relaxed = attached(family)
    good = loops.mlp(seed=1)
    for t in range(5):
        loops.step(model, optimizer, rank, t)
    loops.backward(model, rank, 5)
    model.load_state_dict(good.state_dict())
    optimizer.zero_grad()
    optimizer.step()
    loops.same(loops.weights(model), loops.weights(good))
    for t in range(6, 10):
        loops.step(model, optimizer, rank, t)
    assert_equal_everywhere(loops.weights(model), workers)
    relaxed.detach()


@pytest.mark.parametrize("family", ["delayed", "updates", "diloco"])
def test_weights_that_are_loaded_between_the_backward_pass_and_the_step_stay(pool: Pool, family: str) -> None:
    pool.run(load_before_the_step, 2, family)
