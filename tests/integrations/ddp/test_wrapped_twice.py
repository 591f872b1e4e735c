"""A second DDP around a model, as Trainer, accelerate and Lightning add it, would send all gradients uncompressed."""

import loops
import pytest
import torch
from autotuning import SLOW, SLOW_LINK, train
from families import FAMILIES
from pool import Pool
from simulated_link import simulated_link
from torch import nn
from torch.distributed._composable import replicate
from torch.nn.parallel import DistributedDataParallel as TorchDDP

import relaxc
from relaxc.integrations.run.patch_ddp import replace_ddp


def wrapped_twice(rank: int, _workers: int, entry: str, is_compiled: bool) -> None:
    inner: nn.Module = loops.mlp()
    optimizer = loops.sgd(inner)
    if entry == "attach":
        loops.plan(FAMILIES["compressed"]).attach(inner, optimizer)
    else:
        inner = relaxc.DistributedDataParallel(
            inner, spec=None if entry == "automatic" else loops.plan(FAMILIES[entry])
        )
    outer = torch.compile(TorchDDP(inner), backend="eager") if is_compiled else TorchDDP(inner)
    assert "relaxc run" in loops.refused("RX0403", lambda: loops.backward(outer, rank, 0))


@pytest.mark.parametrize("is_compiled", [False, pytest.param(True, marks=SLOW)])
@pytest.mark.parametrize("entry", ["automatic", "compressed", "local", "attach"])
def test_a_second_wrapper_is_refused(pool: Pool, entry: str, is_compiled: bool) -> None:
    pool.run(wrapped_twice, 2, entry, is_compiled)


def wrapped_after_attach(rank: int, _workers: int, how: str) -> None:
    model = loops.mlp()
    loops.plan(FAMILIES["compressed"]).attach(model, loops.sgd(model))
    called = replicate(model) if how == "replicate" else nn.Sequential(TorchDDP(model[:2]), TorchDDP(model[2:]))
    try:
        assert "twice" in loops.refused("RX0403", lambda: loops.backward(called, rank, 0))
    finally:
        TorchDDP._active_ddp_module = None  # replicate() leaves it set after an error.


@pytest.mark.parametrize("how", ["replicate", "parts"])
def test_a_wrapper_that_calls_only_the_parts_of_an_attached_model_is_refused(pool: Pool, how: str) -> None:
    pool.run(wrapped_after_attach, 2, how)


class WithOwnWrapper(nn.Module):
    """Calls a wrapper that is no submodule, so the outer DDP doesn't train its parameters."""

    def __init__(self) -> None:
        super().__init__()
        self.head = nn.Linear(3, 3)
        self.others = [relaxc.DistributedDataParallel(loops.mlp(), spec=loops.plan(FAMILIES["compressed"]))]

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        return self.head(self.others[0](inputs))


def with_other_parameters(rank: int, workers: int) -> None:
    outer = TorchDDP(WithOwnWrapper())
    loops.backward(outer, rank, 0)
    (inner,) = outer.module.others
    loops.same(*loops.everywhere(loops.gradients(inner), workers))
    inner.detach()


def test_a_wrapper_may_call_a_wrapper_with_other_parameters(pool: Pool) -> None:
    pool.run(with_other_parameters, 2)


def with_attached_teacher(rank: int, workers: int, is_compiled: bool) -> None:
    teacher, student = loops.mlp(), loops.mlp()
    relaxed = loops.plan(FAMILIES["compressed"]).attach(teacher, loops.sgd(teacher))

    def distil(_student: nn.Module, inputs: tuple, output: torch.Tensor) -> torch.Tensor:
        with torch.no_grad():
            target = teacher(*inputs)
        return output - target

    student.register_forward_hook(distil)
    loops.backward(torch.compile(TorchDDP(student), backend="eager") if is_compiled else TorchDDP(student), rank, 0)
    loops.same(*loops.everywhere(loops.gradients(student), workers))
    relaxed.detach()


@pytest.mark.parametrize("is_compiled", [False, pytest.param(True, marks=SLOW)])
def test_a_wrapper_may_call_an_attached_model_with_other_parameters(pool: Pool, is_compiled: bool) -> None:
    pool.run(with_attached_teacher, 2, is_compiled)


def unchanged_script(_rank: int, _workers: int) -> list[str]:
    replace_ddp(torch)  # as `relaxc run` does
    with simulated_link("ab", SLOW_LINK) as link:
        model = TorchDDP(TorchDDP(loops.mlp()))
        assert set(train(model, loops.sgd(model), link, 12)) == {"allreduce"}
    return link.lines


@SLOW
def test_an_unchanged_script_that_wraps_twice_stays_with_torch(pool: Pool) -> None:
    try:
        assert any("DistributedDataParallel twice" in line for line in pool.run(unchanged_script, 2)[0])
    finally:
        pool.close()
