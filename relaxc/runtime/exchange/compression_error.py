"""The compression errors that kernels measure now and then, for `AttachedPlan.metrics()`.

A kernel that encodes has a second kernel, which computes the same message and stores two sums for each codec block: the
squares of the errors, and the squares of the values. The C++ runtime runs that kernel first whenever it is due.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence

import numpy as np
import torch

from relaxc.manifest import TransferPlan
from relaxc.protocol.parameters import Parameter
from relaxc.schedule.pieces import Range

ITERATIONS_BETWEEN_MEASUREMENTS = 50
ROUNDS_BETWEEN_MEASUREMENTS = 10
"""For asynchronous exchanges, whose kernels know the round and not the iteration."""


class SquaredErrors:
    """The latest sums of one transfer of one bucket.

    Row 0 of `sums` has the squared errors and row 1 the squared values, with a column for each codec block.
    """

    def __init__(
        self, transfer: TransferPlan, members: Sequence[Parameter], workers: int, dtype: torch.dtype,
        device: torch.device,
    ) -> None:  # fmt: skip
        codec = transfer.exchange.codec
        self._block = codec.layout.block if codec is not None and codec.layout.unit == "block" else 0
        """0 if each segment is one block. A parameter then has at most one segment for each worker."""
        self._members = [p for p in members if p.elements]
        columns = [-(-p.elements // self._block) if self._block else workers for p in self._members]
        self._first_columns = {p.number: int(n) for p, n in zip(self._members, np.cumsum([0, *columns]), strict=False)}
        self._segments: dict[int, dict[int, int]] = defaultdict(dict)
        """By parameter and first element, the number of each segment that is one block."""
        self.sums = torch.zeros(2, sum(columns), dtype=dtype, device=device)
        self.interval = ROUNDS_BETWEEN_MEASUREMENTS if transfer.asynchronous else ITERATIONS_BETWEEN_MEASUREMENTS
        self.last_iteration = torch.full((1,), -1, dtype=torch.int64, device="cpu")
        """The iteration of the latest measurement. All calls of the transfer share it (runtime/kernels/call.h)."""

    def column(self, range: Range) -> int:
        """Return the column of the first block of a range."""
        segments = self._segments[range.parameter]
        block = range.first // self._block if self._block else segments.setdefault(range.first, len(segments))
        return self._first_columns.get(range.parameter, 0) + block

    def is_due(self, iteration: int) -> bool:
        """Return whether a measurement is due, and count it as made. Low-rank exchanges call this method."""
        if 0 < iteration - int(self.last_iteration) < self.interval:
            return False
        self.last_iteration.fill_(iteration)
        return True

    def by_parameter(self) -> Iterator[tuple[str, float, float]]:
        """Yield each parameter's name with its two sums, without the blocks that are not finite.

        This doesn't wait for a measurement that is running, so some blocks may still have their previous sums.
        """
        if int(self.last_iteration) >= 0 and self._members:
            sums = self.sums.cpu().numpy().astype(np.float64)
            sums[:, ~np.isfinite(sums).all(0)] = 0
            errors, values = np.add.reduceat(sums, list(self._first_columns.values()), axis=1).tolist()
            yield from zip((p.name for p in self._members), errors, values, strict=True)
