"""A short ladder and a table of efficiencies with invented values, so that no test depends on the measured ones."""

from __future__ import annotations

from dataclasses import replace
from typing import Any
from unittest.mock import patch

import msgspec
import pytest

from relaxc import background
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
OF_SHIPPED_RUNGS = (1.0, 1.0, 1.0, 1.0, 1.0, 0.9, 0.85, 0.8, 0.75, 0.65)
_LADDER, _TABLE = ladder.shipped(), measurements.shipped()


def measurement(spec: str, efficiency: float, **changes: object) -> Measurement:
    return replace(_TABLE.of("allreduce")[0], spec=spec, efficiency=efficiency, **changes)


def invent(
    monkeypatch: pytest.MonkeyPatch, *more: Measurement, rungs: tuple[str, ...] = RUNGS, **changed: tuple[float, ...]
) -> None:
    """Replace the ladder by `rungs`, and the efficiencies of 4 workers by BY_SPEC, `changed` and `more`."""
    rows = [measurement(spec, value) for spec, values in {**BY_SPEC, **changed}.items() for value in values]
    monkeypatch.setattr(measurements, "shipped", lambda: replace(_TABLE, measurements=(*rows, *more)))
    known = {rung.spec: rung for rung in _LADDER.rungs}
    invented = tuple(known.get(spec, ladder.Rung(spec, spec, "something changes")) for spec in rungs)
    exact = [rung.name for rung in invented if rung in _LADDER.rungs[: _LADDER.limit() + 1]]
    short = msgspec.structs.replace(_LADDER, rungs=invented, default_limit=exact[-1] if exact else invented[0].name)
    monkeypatch.setattr(ladder, "shipped", lambda: short)


def invent_for_shipped_ladder(monkeypatch: pytest.MonkeyPatch | None = None) -> None:
    """Give the shipped rungs the low ends OF_SHIPPED_RUNGS. Without `monkeypatch`, the change is never undone."""
    changed = {spec: (value, 1.0) for spec, value in zip(_LADDER.specs, OF_SHIPPED_RUNGS, strict=True)}
    invent(monkeypatch or pytest.MonkeyPatch(), rungs=tuple(_LADDER.specs), **changed)


def invented_in_inquiries() -> Any:
    """Return a patch with which each background process calls `invent_for_shipped_ladder` first."""
    first = "import efficiencies; efficiencies.invent_for_shipped_ladder(); "
    return patch.object(background, "PROGRAM", first + background.PROGRAM)
