"""One matrix of one worker in a low-rank exchange, without the exchange."""

from __future__ import annotations

from typing import Any

import torch

from relaxc.protocol.low_rank import factors_of
from relaxc.training.exchange.low_rank import _Matrix


def matrix_on(device: str, rows: int = 30, columns: int = 20, rank: int = 3, scale: float = 1.0) -> Any:
    torch.manual_seed(3)
    size = rows * columns
    buffer, residual, last_q = (torch.randn(n).mul_(scale).to(device) for n in (size, size, columns * rank))
    p, q = (torch.zeros(n, rank, device=device) for n in (rows, columns))
    shape = torch.Size((rows, columns))
    return _Matrix(
        factors_of(shape, rank), shape, (columns, 1), buffer, residual, last_q, p, q, torch.zeros(2, device=device)
    )


def exchanged(matrix: Any) -> list[Any]:
    matrix.first_pass()
    matrix.second_pass(1)
    matrix.complete(1, True, True)
    return [matrix.buffer, matrix.residual, matrix.last_q]
