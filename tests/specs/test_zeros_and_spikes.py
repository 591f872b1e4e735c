"""What the specs with matrices do with zeros in a gradient, with a spike, and with a layer that has no gradient."""

import loops
import numpy as np
import pytest
import torch
from pool import Pool
from reference_runs import program_of
from torch import nn

import relaxc
from relaxc.compiler.reference.interpreter import Interpreter
from relaxc.plan.parameters import Parameter

ROWS, COLUMNS, WORKERS = 60, 50, 2
ALL = slice(None)


class Exchanges:
    """A spec in the interpreter, for one matrix."""

    def __init__(self, spec: str) -> None:
        self._running = Interpreter(program_of(spec), [Parameter(0, "w", (ROWS, COLUMNS), "f32")], WORKERS)
        self._draw = np.random.default_rng(0)

    def gradients(self, rows: slice = ALL, columns: slice = ALL) -> np.ndarray:
        """Draw a gradient for each worker, which is zero outside of these rows and columns."""
        gradients = np.zeros((WORKERS, ROWS, COLUMNS), np.float32)
        gradients[:, rows, columns] = self._draw.normal(size=gradients.shape)[:, rows, columns]
        return gradients

    def mean(self, gradients: np.ndarray) -> np.ndarray:
        with np.errstate(all="ignore"):
            return self._running.iterate(gradients[:, None])[0][0].reshape(ROWS, COLUMNS).astype(float)

    def step(self, rows: slice = ALL, columns: slice = ALL) -> np.ndarray:
        return self.mean(self.gradients(rows, columns))

    def state(self, name: str) -> np.ndarray:
        return np.array([self._running.states(worker, 0)[name] for worker in range(WORKERS)])


def is_within(matrix: np.ndarray, rows: slice, columns: slice) -> bool:
    """Whether a matrix has values in these rows and columns, and only there."""
    return np.count_nonzero(matrix) == np.count_nonzero(matrix[rows, columns]) > 0


# --- zeros

PARTS = [(slice(57, 60), ALL), (ALL, slice(2)), (slice(1, 60, 2), slice(30)), (slice(10, 12), slice(40, 43))]
"""The rank of `low_rank` is 5, and that of PowerSGD is 4. Some parts have fewer rows or columns."""


@pytest.mark.parametrize("spec", ["low_rank", "powersgd", "powersgd_plus"])
@pytest.mark.parametrize("part", PARTS)
def test_rows_and_columns_that_never_have_a_gradient_get_zeros(spec: str, part: tuple[slice, slice]) -> None:
    """This also holds after an iteration without any gradient."""
    exchanges = Exchanges(spec)
    assert not exchanges.step(slice(0)).any()
    assert all(is_within(exchanges.step(*part), *part) for _ in range(4))


def test_low_rank_gives_zeros_to_rows_and_columns_that_had_a_gradient_before() -> None:
    exchanges = Exchanges("low_rank")
    for part in [(ALL, ALL), *PARTS, *PARTS]:
        assert is_within(exchanges.step(*part), *part)
    assert not exchanges.step(slice(0)).any()


def test_low_rank_finds_a_gradient_in_other_rows_and_columns_than_before() -> None:
    exchanges = Exchanges("low_rank")
    for part in [(slice(3), slice(3)), (slice(20, 23), slice(20, 23))]:
        gradients = exchanges.gradients(*part)
        found = exchanges.mean(gradients)
        assert is_within(found, *part)
        assert np.linalg.norm(found - gradients.mean(0)) < 0.2 * np.linalg.norm(found)


def test_the_error_of_a_row_or_column_waits_for_its_next_gradient() -> None:
    """Without a codec, the results and the errors add up to the gradients. The workers have different zeros."""
    exchanges, missing = Exchanges("relax with low_rank { compress = none }"), np.zeros((ROWS, COLUMNS))
    for t in range(6):
        gradients = exchanges.gradients() * (t != 3)
        gradients[0, 5 * t : 5 * t + 10] = gradients[1, :10] = gradients[:, :, 5 * t : 5 * t + 10] = 0
        missing += gradients.mean(0) - exchanges.mean(gradients)
    np.testing.assert_allclose(exchanges.state("error").mean(0), missing.ravel(), atol=1e-4)


@pytest.mark.parametrize(("spec", "limit"), [("relax with low_rank { compress = none }", 0.01), ("low_rank", 0.7)])
def test_the_waiting_error_of_a_column_does_not_displace_the_other_columns(spec: str, limit: float) -> None:
    """A displacement gives a relative error above 10. Quantization gives 0.3 to 0.5, depending on the rounding."""
    exchanges = Exchanges(spec)
    for _ in range(4):
        exchanges.step()
    gradients = np.zeros((WORKERS, ROWS, COLUMNS), np.float32)
    gradients[:, :, :25] = 1
    for _ in range(80):
        gradients *= 0.92
        mean = exchanges.mean(gradients)
    assert np.linalg.norm(mean - gradients[0]) < limit * np.linalg.norm(gradients[0])


def test_an_iteration_without_a_gradient_changes_no_state_of_low_rank() -> None:
    exchanges = Exchanges("low_rank")
    exchanges.step()
    before = {name: exchanges.state(name) for name in ("q", "error", "last_size")}
    exchanges.step(slice(0))
    assert all(np.array_equal(exchanges.state(name), value) for name, value in before.items())


# --- spikes


@pytest.mark.parametrize(
    "factors",
    [
        *([(1, size)] for size in (10, 1e4, 1e25, np.inf, np.nan)),
        [(1e4, 1e4)],
        [(1e25, 1), (1e25, 1)],
        [(1e4, 1), (1, np.nan)],
        [(1e4, 1), (0, 0)],
    ],
    ids=str,
)
def test_low_rank_does_not_repeat_a_spike(factors: list[tuple[float, float]]) -> None:
    """`factors` has the sizes of the two workers' gradients in the corrupt iterations."""
    exchanges = Exchanges("low_rank")
    usual = max(np.linalg.norm(exchanges.step()) for _ in range(12))
    for of_workers in factors:
        found = exchanges.mean(exchanges.gradients() * np.float32(of_workers)[:, None, None])
        assert np.isfinite(found).all() == np.isfinite(of_workers).all()
    assert all(0 < np.linalg.norm(exchanges.step()) < 1.5 * usual for _ in range(3))


# --- layers without a gradient, under DDP


class Layers(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.frozen, self.unused, self.of_rank_0 = (nn.Linear(32, 32) for _ in range(3))
        self.output = nn.Linear(32, 2)

    def forward(self, x: torch.Tensor, names: list[str]) -> torch.Tensor:
        return self.output(sum(getattr(self, name)(x).tanh() for name in names))


def without_gradients(rank: int, workers: int, spec: str) -> None:
    """From step 3 on, one layer is frozen, one is unused, and only rank 0 uses the third one."""
    layers = Layers()
    model = relaxc.DistributedDataParallel(layers, spec=loops.plan(spec), find_unused_parameters=True)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01, weight_decay=0.1)
    draw, names = torch.Generator().manual_seed(rank), ["frozen", "unused", "of_rank_0"]
    for t in range(6):
        if t == 3:
            layers.frozen.requires_grad_(False)
            names = ["frozen"] if rank else ["frozen", "of_rank_0"]
        before = loops.weights(layers)
        model(torch.randn(8, 32, generator=draw), names).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        stays = list(map(torch.equal, before, loops.weights(layers), strict=True))
        assert stays == [t >= 3] * 4 + [False] * 4, t
    model.detach()
    loops.same(*loops.everywhere(loops.weights(layers), workers))


@pytest.mark.slow
@pytest.mark.every_case
@pytest.mark.parametrize("spec", ["low_rank", "dion", "demo"])
def test_a_frozen_or_unused_layer_stays(pool: Pool, spec: str) -> None:
    pool.run(without_gradients, 2, spec)


class Settings:
    """An optimizer that only has hyperparameters."""

    def number(self, worker: int, parameter: Parameter, name: str) -> float:
        return {"lr": 0.1, "weight_decay": 0.0}[name]


def test_dion_continues_as_if_the_iterations_without_a_gradient_had_not_been() -> None:
    gradients = list(np.random.default_rng(0).normal(size=(3, WORKERS, 1, ROWS * COLUMNS)))
    missing, weights = [[None]] * WORKERS, []
    for iterations in (gradients, [missing, *gradients[:2], missing, missing, gradients[2]]):
        parameters = [Parameter(0, "w", (ROWS, COLUMNS), "f32")]
        running = Interpreter(program_of("dion"), parameters, WORKERS, optimizer=Settings())
        for each in iterations:
            running.iterate(each)
        weights.append(running.weights)
    np.testing.assert_array_equal(*weights)
