"""An autotuned plan leaves nothing in a checkpoint, and starts anew. The summary of a named spec counts on."""

import copy
from typing import Any

import loops
import pytest
import torch
from autotuning import FAST_LINK, SLOW_LINK, count, failing_trace, in_order, train
from families import FAMILIES
from pool import Pool
from simulated_link import TORCH, simulated_link
from torch import nn

import relaxc
from relaxc.autotune.summary import describe
from relaxc.integrations.ddp.wrapper import model_of

TORCH_KEYS = {"state", "param_groups"}


def start(wrap: Any = relaxc.DistributedDataParallel, **options: Any) -> tuple[Any, torch.optim.Optimizer]:
    model = wrap(loops.mlp(), **options)
    return model, torch.optim.AdamW(model.parameters(), lr=0.01)


def load(model: nn.Module, optimizer: torch.optim.Optimizer, saved: Any) -> None:
    weights, of_optimizer = copy.deepcopy(saved)
    model.load_state_dict(weights)
    optimizer.load_state_dict(of_optimizer)


def save_and_resume(rank: int, workers: int) -> None:
    with simulated_link("ab", SLOW_LINK) as link:
        model, optimizer = start()
        assert train(model, optimizer, link, 20)[-1] == "four_bits"
        assert set(optimizer.state_dict()) == TORCH_KEYS and model.relaxed.state_dict() == {}
        saved = copy.deepcopy((model.state_dict(), optimizer.state_dict()))
        load(model, optimizer, saved)
        model.relaxed.load_state_dict({})
        assert set(train(model, optimizer, link, 3)) == {"four_bits"} and not count("plan starts anew", link)
    found = []
    with simulated_link("ab", FAST_LINK) as link:
        for wrap in (relaxc.DistributedDataParallel, nn.parallel.DistributedDataParallel):
            model, optimizer = start(wrap)
            load(model, optimizer, saved)
            assert set(train(model, optimizer, link, 12)) == {TORCH}
            found.append(loops.weights(model))
    loops.same(*found)
    with simulated_link("ab", SLOW_LINK) as link, failing_trace():
        model, optimizer = start()
        load(model, optimizer, saved)
        assert in_order(train(model, optimizer, link, 12)) == [TORCH, "four_bits"]


def test_a_checkpoint_has_only_the_keys_of_torch_and_a_resumed_run_autotunes_anew(pool: Pool) -> None:
    pool.run(save_and_resume, 2)


def summary_after_a_resume(rank: int, _workers: int, family: str) -> list[str]:
    saved = None
    for steps in (range(4), range(4, 10)):
        with simulated_link("ab", SLOW_LINK):
            model, optimizer = start(spec=loops.plan(FAMILIES[family]))
            if saved is not None:
                load(model, optimizer, saved)
            for step in steps:
                loops.step(model, optimizer, rank, step)
            saved = copy.deepcopy((model.state_dict(), optimizer.state_dict()))
            lines = describe(model_of(model).hook.watcher.observer.summary.as_record())
            model.detach()
    return lines


@pytest.mark.parametrize("family", ["compressed", "diloco"])
def test_the_summary_of_a_resumed_spec_counts_on(pool: Pool, family: str) -> None:
    first, total, *_ = pool.run(summary_after_a_resume, 2, family)[0]
    assert first.startswith("steps 5 to 10: ") and total.startswith("6 steps have sent")
