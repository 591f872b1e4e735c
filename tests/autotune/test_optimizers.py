"""The autotuner keeps four bits for optimizers that orthogonalize or precondition with matrices."""

import re
from typing import Any

import loops
import pytest
import torch
from autotuning import SLOW_LINK, as_patched, count, in_order, train, with_two_replicas
from folders import ROOT
from pool import Pool
from simulated_link import TORCH, simulated_link

import relaxc
from relaxc.model.optimizer_traits import TRAITS, Trait, traits_of

ALL_PLANS = ("four_bits", "three_bits", "two_bits")


def optimizer_named(names: str, parameters: Any) -> torch.optim.Optimizer:
    """Return SGD as an instance of the first class in `names`, which derives from the others."""
    kind = torch.optim.SGD
    for name in reversed(names.split()):
        kind = type(name, (kind,), {})
    return kind(parameters, lr=0.01)


def autotune(rank: int, workers: int, names: str, is_sharded: bool) -> tuple[list[str], int]:
    """The optimizer with the `names` has only the first weight."""
    with simulated_link("ab", 100 * SLOW_LINK, plans=ALL_PLANS) as link:
        module = with_two_replicas(loops.mlp())[0] if is_sharded else loops.mlp()
        first, *others = module.parameters()
        model = as_patched(module) if is_sharded else relaxc.DistributedDataParallel(module)
        optimizers = optimizer_named(names, [first]), torch.optim.AdamW(others)
        plans = in_order(train(model, optimizers[1], link, 40))
        return plans, count(
            f"goes no lower than four_bits, since the script has the optimizer {names.split(maxsplit=1)[0]}.", link
        )


@pytest.mark.parametrize(
    ("names", "is_sharded"),
    [("Muon", False), ("MuonWithAuxAdam", True), ("Soap", False), ("Mine DistributedShampoo", False)],
)
def test_a_matrix_optimizer_keeps_four_bits_on_the_slowest_link(pool: Pool, names: str, is_sharded: bool) -> None:
    assert pool.run(autotune, 2, names, is_sharded) == [([TORCH, "four_bits"], 1)] * 2


@pytest.mark.parametrize("name", ["Lion", "DPSGD", "ClipSGD"])
def test_another_optimizer_gets_two_bits(pool: Pool, name: str) -> None:
    assert pool.run(autotune, 2, name, False) == [([TORCH, "two_bits"], 0)] * 2


def test_only_the_names_of_matrix_optimizers_count() -> None:
    with_matrices = "NorMuon Dion2 FSDPMuon muon_8bit MUON ForeachSOAP PSGDKron KFac EKFAC OrthogonalizedOptimizer"
    with_matrices += " Normuon SOAPW KLSOAP PSGDLRA"
    others = "DPSGD DpSGD ClipSGD GossipSGD Accordion Kronos"
    names = f"{with_matrices} {others}".split()
    assert [name for name in names if Trait.MATRIX in traits_of(type(name, (), {}))] == with_matrices.split()


def with_later_muon(rank: int, workers: int) -> list[str]:
    """Only one rank has the optimizer, as if the ranks shared its work."""
    with simulated_link("ab", 100 * SLOW_LINK, plans=ALL_PLANS) as link:
        model = relaxc.DistributedDataParallel(loops.mlp())
        plans = train(model, optimizer_named("Adam", model.parameters()), link, 25)
        plans += train(model, optimizer_named("Muon" if rank else "Adam", model.parameters()), link, 25)
        assert count("restarts from torch's DDP, since the script now has the optimizer Muon", link) == 1
    return in_order(plans)


def test_the_run_leaves_two_bits_when_the_script_changes_to_muon(pool: Pool) -> None:
    assert pool.run(with_later_muon, 2) == [[TORCH, "two_bits", TORCH, "four_bits"]] * 2


def with_named_two_bits(rank: int, workers: int, name: str) -> list[torch.Tensor]:
    model = relaxc.DistributedDataParallel(loops.mlp(), spec=loops.plan("two_bits"))
    optimizer = optimizer_named(name, model.parameters())
    for step in range(3):
        loops.step(model, optimizer, rank, step)
    return loops.weights(model)


def test_a_named_spec_ignores_the_name_of_the_optimizer(pool: Pool) -> None:
    loops.same(*(pool.run(with_named_two_bits, 2, name)[0] for name in ("Muon", "Lion")))


def test_the_guide_has_the_names() -> None:
    (sentence,) = re.findall(r"The name must contain (.*)", (ROOT / "docs/how-to/run.md").read_text())
    matrix = {name: traits for name, traits in TRAITS.items() if Trait.MATRIX in traits}
    for are_words, part in zip((False, True), sentence.lower().split("the whole word"), strict=True):
        named = {name for name, traits in matrix.items() if (Trait.WHOLE_WORD in traits) == are_words}
        assert set(re.findall(r"`(\w+)`", part)) == named
