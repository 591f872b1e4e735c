"""The checks that read all weights serve many tensors with each operator, and still find a single bad element."""

import math
from itertools import product
from typing import Any

import torch
from pool import Pool
from torch.utils._python_dispatch import TorchDispatchMode
from weight_checks import Weights, costs_of_checks

from relaxc.model.training_objects import TrainingObjects
from relaxc.worker.checks.replica_checks import FiniteValues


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


def finite_values(model: Weights) -> tuple[FiniteValues, list[torch.Tensor]]:
    """Return the check of a model and its optimizer, and the states of the optimizer."""
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
    values = FiniteValues(TrainingObjects(model, (optimizer,)), list(model.parameters()))
    model.backward()
    optimizer.step()
    return values, [state["momentum_buffer"] for state in optimizer.state.values()]


def bad_elements(_rank: int, _workers: int) -> None:
    model = Weights(6)
    model.extend([torch.empty(0), torch.tensor([-math.inf])])  # a weight that is not finite at attach is ignored
    check, states = finite_values(model)
    states[2].fill_(60000)  # the sum overflows f16
    assert check.all_are_finite()
    for number, bad, tensors in product(range(3), (math.nan, math.inf, -math.inf), (model, states)):
        values = tensors[number].data
        values[7], before = bad, values[7].clone()
        assert not check.all_are_finite()
        values[7] = before


def test_one_bad_element_is_found_in_each_dtype(pool: Pool) -> None:
    pool.run(bad_elements, 1)
