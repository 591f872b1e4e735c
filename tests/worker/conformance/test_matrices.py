"""On CPUs, specs with matrices give the interpreter's bits, for any memory order, orientation and dtype."""

from typing import Any

import loops
import numpy as np
import pytest
import torch
from cases import pairs, some_of
from matrix_specs import LOWRANK, MATRIX_SPECS
from pool import Pool
from reference_runs import program_of
from torch import nn

import relaxc
from relaxc.compiler.codegen.plan import SEED
from relaxc.compiler.reference.interpreter import Interpreter
from relaxc.plan.matrix_functions import full_precision
from relaxc.plan.parameters import Parameter

SHAPES = {
    "empty": (0, 3),
    "channels_last": (6, 4, 3, 3),
    "in_bf16": (40, 21),
    "in_f64": (31, 17),
    "large": (70, 117),
    "one": (1,),
    "scalar": (),
    "by_columns": (20, 30),
    "transposed": (13, 34),
    "vector": (19,),
}
DTYPES = {"in_bf16": "bf16", "in_f64": "f64"}
PARAMETERS = tuple(
    Parameter(n, name, shape, DTYPES.get(name, "f32"), roles=("transposed",) * (name == "transposed"))
    for n, (name, shape) in enumerate(SHAPES.items())
)
ITERATIONS, RATE = 7, 2.0**-5
SPECS = {
    **MATRIX_SPECS,
    "low_rank": "relax with low_rank",
    "dion": "relax with dion",
    "powersgd_plus": "relax with powersgd_plus { period = 3 }",
}


def drawn(parameter: Parameter, *seed: int) -> torch.Tensor:
    values = torch.tensor(np.random.default_rng([parameter.index, *seed]).normal(size=parameter.shape))
    values = values.to({"f64": torch.float64, "bf16": torch.bfloat16, "f32": torch.float32}[parameter.dtype])
    if parameter.name == "channels_last":
        return values.contiguous(memory_format=torch.channels_last)
    return values.t().contiguous().t() if parameter.name == "by_columns" else values


def gradient(parameter: Parameter, worker: int, t: int) -> torch.Tensor | None:
    """In iteration 2, worker 0 has no gradient for one matrix. This gradient then has a spike, and then zeros."""
    values = drawn(parameter, worker + 1, t)
    if parameter.name != "large":
        return values
    if t == 4:
        values[:20] = values[:, 100:] = 0
    return {2: None, 3: 16 * values}.get(t, values) if worker == 0 else values


class Layer(nn.Module):
    def __init__(self, weight: torch.Tensor) -> None:
        super().__init__()
        self.weight = nn.Parameter(weight)


class Conv1D(Layer):
    """A class with this name has a transposed weight."""


def train(rank: int, _workers: int, spec: str) -> Any:
    model = nn.ModuleList((Conv1D if p.roles else Layer)(drawn(p)) for p in PARAMETERS)
    weights = list(model.parameters())
    optimizer = torch.optim.SGD(weights, RATE)
    relaxed = relaxc.compile(spec, model=model).attach(model, optimizer, check_every=2)
    made = []
    for t in range(ITERATIONS):
        optimizer.zero_grad()
        given = [(w, g) for w, p in zip(weights, PARAMETERS, strict=True) if (g := gradient(p, rank, t)) is not None]
        torch.autograd.backward(*zip(*given, strict=True))
        optimizer.step()
        made.append([weight.detach().double().flatten().numpy().copy() for weight in weights])
    relaxed.detach()
    stats = relaxed.stats()
    return made, stats["bytes_sent"] - stats["control_bytes"], stats["predicted_bytes"], stats["resent_blocks"]


class Descent:
    def step(self, worker: int, parameter: Parameter, weight: np.ndarray, grad: np.ndarray) -> np.ndarray:
        return weight - weight.dtype.type(RATE) * grad

    def number(self, worker: int, parameter: Parameter, name: str) -> float:
        return {"lr": RATE, "weight_decay": 0.0}[name]

    def state(self, worker: int, parameter: Parameter, name: str) -> np.ndarray:
        raise AssertionError(name)


def interpreted(spec: str, workers: int) -> list[list[list[np.ndarray]]]:
    weights = [drawn(p).double().numpy() for p in PARAMETERS]
    running = Interpreter(program_of(spec), PARAMETERS, workers, SEED, weights, Descent())
    made = []
    for t in range(ITERATIONS):
        grads = [[gradient(p, w, t) for p in PARAMETERS] for w in range(workers)]
        running.iterate([[None if g is None else g.double().numpy() for g in of_worker] for of_worker in grads])
        made.append([[np.array(x, float) for x in one] for one in running.weights])
    return made


@pytest.mark.parametrize(("name", "workers"), pairs(some_of(SPECS, "low_rank"), (3, 2)))
def test_real_workers_have_the_bits_of_the_interpreter(pool: Pool, name: str, workers: int) -> None:
    wanted = interpreted(SPECS[name], workers)
    for rank, (found, sent, predicted, resent) in enumerate(pool.run(train, workers, SPECS[name])):
        assert resent or sent == pytest.approx(predicted, abs=3 * ITERATIONS)  # the bytes of a sum are rounded down
        for t, weights in enumerate(found):
            for parameter, weight in zip(PARAMETERS, weights, strict=True):
                assert np.isfinite(weight).all()
                np.testing.assert_array_equal(weight, wanted[t][rank][parameter.index], f"{parameter.name}, step {t}")


def with_reduced_precision(rank: int, _workers: int) -> None:
    """The script allows products in bf16 for its model, and calls backward() within autocast."""
    spec = "algorithm a { grad = mean(newton_schulz(grad) @ (grad.T @ grad))  step }\nrelax with a"

    def exchanged() -> torch.Tensor:
        model = Layer(torch.zeros(128, 96))
        relaxed = loops.attach(spec, model)
        model.weight.backward(torch.randn(128, 96, generator=torch.Generator().manual_seed(rank)))
        loops.idle_step(relaxed)
        relaxed.detach()
        return model.weight.grad

    wanted = exchanged()
    torch.set_float32_matmul_precision("medium")
    try:
        with torch.autocast("cpu"):
            loops.same([exchanged()], [wanted])
            assert torch.is_autocast_enabled("cpu") and torch.get_float32_matmul_precision() == "medium"
    finally:
        torch.set_float32_matmul_precision("highest")


def test_autocast_and_reduced_precision_change_no_bit(pool: Pool) -> None:
    pool.run(with_reduced_precision, 2)


def with_tf32(_rank: int, _workers: int, setting: str, on: object, off: object) -> None:
    products = torch.backends.cuda.matmul
    setattr(products, setting, on)
    try:
        with full_precision(torch.device("cpu")):
            assert not products.allow_tf32
        assert getattr(products, setting) == on
    finally:
        setattr(products, setting, off)


@pytest.mark.parametrize("values", [("allow_tf32", True, False), ("fp32_precision", "tf32", "none")])
def test_tf32_is_off_only_during_the_functions_of_matrices(pool: Pool, values: tuple[str, object, object]) -> None:
    """torch has two settings, and raises an error if they disagree."""
    pool.run(with_tf32, 1, *values)


class Products(nn.Module):
    """The same function, with a weight that is stored like nn.Linear's or transposed. No class says which."""

    def __init__(self, is_transposed: bool) -> None:
        super().__init__()
        weight = torch.randn(3, 6, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
        self.is_transposed, self.w = is_transposed, nn.Parameter(weight.T.contiguous() if is_transposed else weight)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return (x.double() @ (self.w if self.is_transposed else self.w.T)).float()


def in_both_orientations(rank: int, _workers: int) -> None:
    weights = []
    for is_transposed in (False, True):
        model = relaxc.DistributedDataParallel(Products(is_transposed), spec=LOWRANK, advise=False)
        optimizer = loops.sgd(model)
        for t in range(3):
            loops.step(model, optimizer, rank, t)
        model.detach()
        weights.append(loops.weights(model)[0])
    loops.close([weights[1].T], [weights[0]], 1e-6)


@pytest.mark.slow
def test_the_graph_of_the_model_gives_each_matrix_its_orientation(pool: Pool) -> None:
    pool.run(in_both_orientations, 2)
