"""A short ladder and a table of efficiencies with invented values, so that no test depends on the measured ones."""

from __future__ import annotations

from dataclasses import replace

import pytest

from relaxc.planner import ladder, measurements
from relaxc.planner.measurements import Measurement

FOUR_BITS = "relax gradients { compress = 4bit }"
DELAYED = "relax gradients { delay = 1 }"
RUNGS = ("allreduce", "bf16", DELAYED, "local_sgd")
BY_SPEC = {
    "alone": (0.36, 0.36),
    "allreduce": (1.0, 1.0),
    "bf16": (1.02, 0.97),
    FOUR_BITS: (1.0, 0.9),
    DELAYED: (0.5, 0.7),
    "local_sgd": (0.7, 0.8),
}
_LADDER, _TABLE = ladder.shipped(), measurements.shipped()


def measurement(spec: str, efficiency: float, **changes: object) -> Measurement:
    return replace(_TABLE.of("allreduce")[0], spec=spec, efficiency=efficiency, **changes)


def invent(
    monkeypatch: pytest.MonkeyPatch, *more: Measurement, rungs: tuple[str, ...] = RUNGS, **changed: tuple[float, ...]
) -> None:
    """Replace the ladder by `rungs`, and the efficiencies of 4 workers by BY_SPEC, `changed` and `more`."""
    rows = [measurement(spec, value) for spec, values in {**BY_SPEC, **changed}.items() for value in values]
    monkeypatch.setattr(measurements, "shipped", lambda: replace(_TABLE, measurements=(*rows, *more)))
    monkeypatch.setattr(ladder, "shipped", lambda: replace(_LADDER, rungs=rungs))
