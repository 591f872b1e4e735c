"""A short ladder and a table of efficiencies with invented values, so that no test depends on the measured ones."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any
from unittest.mock import patch

import msgspec
import pytest

from relaxc import background
from relaxc.planner import ladder, measurements
from relaxc.planner.measurements import TaskTable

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
OF_SHIPPED_RUNGS = {"late_updates": 0.9, "late_signs": 0.85, "late_rounds": 0.75}
"""The other shipped rungs have 1, or UNLIKELY if they are not in USUAL_RUNGS."""
USUAL_RUNGS = ("allreduce", "bf16", "four_bits", "late_embeddings", "late_gradients")
UNLIKELY = 0.5
"""No run chooses a rung with this efficiency, so a new rung changes no test."""
SITES = "a task with sites"
_LADDER = ladder.shipped()


def invent(
    monkeypatch: pytest.MonkeyPatch,
    rungs: tuple[str, ...] = RUNGS,
    with_sites: Mapping[str, float] = {},
    **changed: tuple[float, ...],
) -> None:
    """Replace the ladder by `rungs`, and the efficiencies by BY_SPEC and `changed`.

    `with_sites` adds the efficiencies of some specs on a task with data by site.
    """
    table = {spec: {str(n): v for n, v in enumerate(values)} for spec, values in {**BY_SPEC, **changed}.items()}
    for spec, value in with_sites.items():
        table[spec][SITES] = value
    monkeypatch.setattr(measurements, "by_task", lambda: TaskTable((SITES,), table))
    monkeypatch.setattr(measurements, "shipped", lambda: measurements.Table({}, ()))
    known = {rung.spec: rung for rung in _LADDER.rungs}
    invented = tuple(known.get(spec, ladder.Rung(spec, spec, "something changes")) for spec in rungs)

    def last_up_to(position: int) -> str:
        return [invented[0], *(rung for rung in invented if rung in _LADDER.rungs[: position + 1])][-1].name

    limits = {"default_limit": last_up_to(_LADDER.limit()), "precision_limit": last_up_to(_LADDER.last_of_precision)}
    short = msgspec.structs.replace(_LADDER, rungs=invented, **limits)
    monkeypatch.setattr(ladder, "shipped", lambda: short)


def invent_for_shipped_ladder(monkeypatch: pytest.MonkeyPatch | None = None, **changed: float) -> None:
    """Give the shipped rungs the medians OF_SHIPPED_RUNGS and `changed`, also with data by site.

    Without `monkeypatch`, the change is never undone.
    """
    medians = dict.fromkeys(_LADDER.specs, UNLIKELY) | dict.fromkeys(USUAL_RUNGS, 1.0) | OF_SHIPPED_RUNGS | changed
    values = {spec: (value, 1.0) for spec, value in medians.items()}
    invent(monkeypatch or pytest.MonkeyPatch(), tuple(_LADDER.specs), medians, **values)


def invented_in_inquiries() -> Any:
    """Return a patch with which each background process calls `invent_for_shipped_ladder` first.

    `late_gradients` is UNLIKELY there, since the longer steps of a busy machine would otherwise hide its exchange.
    """
    first = "import efficiencies; efficiencies.invent_for_shipped_ladder(late_gradients=efficiencies.UNLIKELY); "
    return patch.object(background, "PROGRAM", first + background.PROGRAM)
