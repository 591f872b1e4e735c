"""relaxc asks no more of a model's methods than DDP does."""

from typing import Any

import loops
import pytest
import torch
from autotuning import SLOW_LINK, train
from pool import Pool
from simulated_link import simulated_link
from torch import nn

import relaxc


class OldSignatures(nn.Sequential):
    """Has the methods of PyTorch 1."""

    def named_parameters(self, prefix: str = "", recurse: bool = True) -> Any:
        return super().named_parameters(prefix, recurse)

    def named_buffers(self, prefix: str = "", recurse: bool = True) -> Any:
        return super().named_buffers(prefix, recurse)


class WithoutDuplicates(nn.Sequential):
    """Refuses an argument, as TorchRec's embedding tables do."""

    def named_parameters(self, prefix: str = "", recurse: bool = True, remove_duplicate: bool = True) -> Any:
        assert remove_duplicate
        return super().named_parameters(prefix, recurse)


class RepeatedNames(nn.Sequential):
    def named_parameters(self, *args: Any, **kwargs: Any) -> Any:
        return ((name.rpartition(".")[2], p) for name, p in super().named_parameters(*args, **kwargs))


class RepeatedParameters(nn.Sequential):
    def named_parameters(self, prefix: str = "", recurse: bool = True) -> Any:
        yield from super().named_parameters(prefix, recurse)
        if recurse:
            yield "tied", self[0].weight


KINDS = {kind.__name__: kind for kind in (OldSignatures, WithoutDuplicates, RepeatedNames, RepeatedParameters)}


def weights_after_training(rank: int, workers: int, kind: str, spec: str) -> None:
    weights = []
    for module in KINDS[kind](*loops.mlp()), loops.mlp():
        module.register_buffer("mask", torch.ones(3))
        model = relaxc.DistributedDataParallel(module, spec=loops.plan(spec), advise=False)
        optimizer = loops.sgd(model)
        for step in range(6):
            loops.step(model, optimizer, rank, step)
        weights.append(loops.weights(model))
        model.detach()
    loops.same(*weights)


@pytest.mark.parametrize("kind", ["OldSignatures", "WithoutDuplicates"])
@pytest.mark.parametrize("spec", ["two_bits", "late_updates"])
def test_a_named_spec_trains_the_model_as_it_does_without_the_override(pool: Pool, kind: str, spec: str) -> None:
    pool.run(weights_after_training, 2, kind, spec)


def autotuned(rank: int, workers: int, kind: str) -> tuple[str, list[str]]:
    with simulated_link("ab", SLOW_LINK) as link:
        model = relaxc.DistributedDataParallel(KINDS[kind](*loops.mlp()))
        plan = train(model, loops.sgd(model), link, 20)[-1]
        if not model.is_attached:
            train(plain := nn.parallel.DistributedDataParallel(loops.mlp()), loops.sgd(plain), link, 20)
            loops.same(loops.weights(model), loops.weights(plain))
    return plan, link.lines


@pytest.mark.parametrize("kind", KINDS)
def test_automatic_mode_takes_a_plan_or_says_why_not(pool: Pool, kind: str) -> None:
    plan, lines = pool.run(autotuned, 2, kind)[0]
    assert plan == ("allreduce" if kind.startswith("Repeated") else "four_bits")
    assert ("since the model's named_parameters() repeats" in lines[0]) == kind.startswith("Repeated")


def refused_everywhere(rank: int, workers: int, kind: str) -> None:
    module, plan = KINDS[kind](*loops.mlp()), loops.plan("two_bits")
    loops.refused("RX0457", lambda: relaxc.DistributedDataParallel(module, spec=plan))
    loops.refused("RX0457", lambda: plan.attach(module, loops.sgd(nn.Sequential(*module))))
    loops.refused("RX0457", lambda: relaxc.Exchange(plan, module))


@pytest.mark.parametrize("kind", ["RepeatedNames", "RepeatedParameters"])
def test_a_named_spec_refuses_repetitions(pool: Pool, kind: str) -> None:
    pool.run(refused_everywhere, 2, kind)
