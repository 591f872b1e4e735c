"""The checks that read all weights serve many tensors with each operator, and still find a single bad element."""

from __future__ import annotations

import math
from pathlib import Path
from typing import Any

import loops
import torch
from pool import Pool
from torch import nn
from torch.utils._python_dispatch import TorchDispatchMode
from weight_checks import Weights, costs_of_checks


class Operators(TorchDispatchMode):
    """Counts the operators that a GPU would launch as kernels."""

    count = 0

    def __torch_dispatch__(self, function: Any, _types: Any, args: Any = (), kwargs: Any = None) -> Any:
        self.count += not function.is_view
        return function(*args, **(kwargs or {}))


def operators_of_checks(_rank: int, _workers: int, tensors: int) -> dict[str, list[int]]:
    return costs_of_checks(Weights(tensors), Operators, "count")


def test_the_operators_of_a_check_in_the_loop_do_not_grow_with_the_tensors(pool: Pool) -> None:
    few, many = (pool.run(operators_of_checks, 2, tensors)[0] for tensors in (6, 60))
    assert few == many and all(0 < count < 60 for (count,) in few.values()), few


class Saved:
    """A model, an optimizer with states and two further objects. The last object has a NaN, so `save` writes nothing."""

    def __init__(self, model: Weights) -> None:
        self.model, self.best, self.last = model, Weights(len(model)), nn.ParameterList([torch.tensor(math.nan)])
        optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
        self.relaxed = loops.plan(loops.EXACT).attach(model, optimizer)
        model.backward()
        optimizer.step()
        self.states = [state["momentum_buffer"] for state in optimizer.state.values()]

    def refusal(self, folder: Path) -> str:
        return loops.refused("RX0701", lambda: self.relaxed.save(folder, best=self.best, last=self.last))


def operators_of_a_save(_rank: int, _workers: int, folder: Path, tensors: int) -> int:
    run = Saved(Weights(tensors))
    with Operators() as operators:
        assert "`last`" in run.refusal(folder)
    run.relaxed.detach()
    return operators.count


def test_the_operators_of_the_checks_before_a_save_do_not_grow_with_the_tensors(pool: Pool, tmp_path: Path) -> None:
    few, many = (pool.run(operators_of_a_save, 1, tmp_path, tensors) for tensors in (6, 60))
    assert few == many


def bad_elements(_rank: int, _workers: int, folder: Path) -> None:
    model = Weights(6)
    model.extend([torch.empty(0), torch.tensor([-math.inf])])  # a weight that is not finite at attach is ignored
    run = Saved(model)
    run.states[2].fill_(60000)  # the sum overflows f16
    assert "`last`" in run.refusal(folder)
    for number in range(3):
        for bad in (math.nan, math.inf, -math.inf):
            of_best = "`best`" if math.isnan(bad) else "`last`"  # infinity is usual for the best loss so far
            for tensors, named in ((model, "the weights"), (run.states, "optimizer states"), (run.best, of_best)):
                values = tensors[number].data
                values[7], before = bad, values[7].clone()
                assert named in run.refusal(folder)
                values[7] = before
    run.relaxed.detach()


def test_one_bad_element_is_found_in_each_dtype(pool: Pool, tmp_path: Path) -> None:
    pool.run(bad_elements, 1, tmp_path)
