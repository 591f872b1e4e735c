"""The functions of matrices on batches, as a GPU runs them, and the cohorts of buckets that fill the batches."""

import pytest
import torch
from difficult_factors import check_orthonormal, difficult_factors
from torch import Tensor

from relaxc.plan import cholesky_qr
from relaxc.plan.matrix_functions import apply
from relaxc.plan.parameters import Parameter
from relaxc.plan.schedule.matrix_batches import BATCHED
from relaxc.plan.schedule.memory_use import count_memory
from relaxc.predict.ranking import manifest_of


def orthonormal(batch: Tensor) -> Tensor:
    return apply("orthonormal", batch, batch.shape[2])


def normal(*shape: int) -> Tensor:
    return torch.randn(shape, generator=torch.Generator().manual_seed(0))


@pytest.mark.parametrize("shape", [(40, 5), (5, 40), (9, 8), (7, 1)])
@pytest.mark.parametrize("function", BATCHED)
def test_a_batch_gives_the_results_of_its_matrices(function: str, shape: tuple[int, int]) -> None:
    batch = normal(4, *shape).double()
    batch[1, 0, 0], batch[2] = torch.nan, 1e9 * batch[2]
    wanted = torch.stack([apply(function, matrix, 2) for matrix in batch])
    torch.testing.assert_close(apply(function, batch, 2), wanted, equal_nan=True)


@pytest.mark.parametrize(
    "shape", [(64, 3), (768, 77), (20, 200), (30, 10), (16, 12), pytest.param((50257, 20), marks=pytest.mark.slow)]
)
def test_no_difficult_factor_breaks_down(shape: tuple[int, int]) -> None:
    check_orthonormal(difficult_factors(*shape), orthonormal)


def test_a_larger_shift_takes_over_if_the_products_round_badly(monkeypatch: pytest.MonkeyPatch) -> None:
    """The diagonal of each Gram matrix is too small by 400 rounding errors."""
    factor, error = cholesky_qr._cholesky, 1 - 400 * torch.finfo().eps * torch.eye(8)
    monkeypatch.setattr(cholesky_qr, "_cholesky", lambda gram, shifts: factor(gram * error, shifts))
    check_orthonormal(difficult_factors(200, 8), orthonormal, 1e-3)
    monkeypatch.setattr(cholesky_qr, "SHIFTS", 1)
    assert orthonormal(difficult_factors(200, 8)["constant"][None]).isnan().all()


@pytest.mark.parametrize("error", [-2.0, 0.0, 0.9, 1.1])
def test_a_breakdown_gives_nan_in_its_own_matrix(error: float, monkeypatch: pytest.MonkeyPatch) -> None:
    """The first Gram matrix is wrong, whether or not the Cholesky factorization notices it."""
    batch, errors, factor = normal(2, 64, 4), torch.tensor([error, 1]).view(2, 1, 1), cholesky_qr._cholesky
    wanted = orthonormal(batch)
    monkeypatch.setattr(cholesky_qr, "_cholesky", lambda gram, shifts: factor(gram * errors, shifts))
    found = orthonormal(batch)
    assert found[0].isnan().all() and torch.equal(found[1], wanted[1])


def test_a_cohort_of_whole_matrices_has_a_limited_size() -> None:
    muon = manifest_of("algorithm a { grad = mean(grad)  weight -= lr * newton_schulz(grad + weight) }\nrelax with a")
    few, many, more = (
        count_memory(muon, [Parameter(n, str(n), (4096, 4096), "f32") for n in range(count)], 2).workspace
        for count in (2, 32, 64)
    )
    assert 2 * few < many == more
