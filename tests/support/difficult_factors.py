"""Factors on which a QR decomposition may break down, and the check of their results."""

from collections.abc import Callable

import torch
from torch import Tensor

from relaxc.plan.matrix_functions import apply

WELL_CONDITIONED = ("condition 10", "condition 100", "huge", "tiny", "denormal", "columns of all sizes")


def difficult_factors(rows: int, columns: int) -> dict[str, Tensor]:
    if rows < columns:
        return {name: factor.T for name, factor in difficult_factors(columns, rows).items()}
    normal = torch.randn(rows, columns, generator=torch.Generator().manual_seed(0))
    left, right = torch.linalg.qr(normal)[0], torch.linalg.qr(normal[:columns])[0]
    conditions = (10, 100, 1e4, 1e6, 1e9)
    factors = {f"condition {c:g}": left * torch.logspace(0, -1, columns, base=c) @ right for c in conditions}
    return factors | {
        "rank 1": normal[:, :1] @ normal[:1],
        "constant": torch.full_like(normal, 0.3),
        "two equal columns": normal[:, [0, *range(columns - 1)]],
        "repeated rows": normal[torch.arange(rows) % 3],
        "two rows": normal * (torch.arange(rows) < 2)[:, None],
        "zero columns": normal * (torch.arange(columns) % 2),
        "zeros": 0 * normal,
        "quantized": (3 * factors["condition 10000"] / factors["condition 10000"].std()).round(),
        "huge": 1e30 * normal,
        "tiny": 1e-30 * normal,
        "denormal": 1e-39 * normal,
        "columns of all sizes": normal * torch.logspace(-30, 30, columns),
        "Inf": normal.where(normal < normal.max(), torch.inf),
        "NaN": normal.where(normal < normal.max(), torch.nan),
    }


def check_orthonormal(
    factors: dict[str, Tensor], of_batch: Callable[[Tensor], Tensor], tolerance: float = 1e-4
) -> None:
    """Run all factors as one batch. Each result must span its factor, enlarge nothing, and keep the zero rows."""
    for (name, factor), result in zip(factors.items(), of_batch(torch.stack(list(factors.values()))), strict=True):
        a, q = (each.double() if each.shape[0] >= each.shape[1] else each.double().T for each in (factor, result))
        if not a.isfinite().all():
            assert q.isnan().all(), name
            continue
        assert (a - q @ (q.T @ a)).norm() <= tolerance * a.norm(), name
        assert torch.linalg.eigvalsh(q.T @ q).max() <= 1 + 2 * tolerance, name
        assert not (a.any() and q[~a.any(1)].any()), name
        if name in WELL_CONDITIONED:
            assert (q - apply("orthonormal", a, a.shape[1])).norm() <= tolerance * q.norm(), name
