"""A table of efficiencies with invented values, so that no test of a prediction depends on the measured values."""

import pytest

from relaxc.predict import efficiency

FOUR_BITS = "relax gradients { compress = quadratic }"
DELAYED = "relax gradients { delay = 1 }"
STEPS = 100
BY_SPEC = {
    "alone": (0.36, 0.36),
    "allreduce": (1.0, 1.0),
    "bf16": (1.02, 0.97),
    FOUR_BITS: (1.0, 0.9),
    "four_bits": (1.0, 1.0),
    "three_bits": (0.98, 0.98),
    "two_bits": (0.9, 0.9),
    DELAYED: (0.5, 0.7),
    "late_updates": (0.8, 1.0),
    "late_signs": (0.7, 0.8),
    "low_rank": (0.4, 0.6),
    "local_sgd": (0.7, 0.8),
}


def invent(monkeypatch: pytest.MonkeyPatch, **changed: tuple[float, ...]) -> None:
    """Replace the efficiencies by BY_SPEC and `changed`, which have a value for each task, or one for two tasks."""
    table = [
        efficiency.Measurement(spec, f"task {index}", efficiency.WORKERS, "short", STEPS, value)
        for spec, values in (BY_SPEC | changed).items()
        for index, value in enumerate(values * 2 if len(values) == 1 else values)
    ]
    monkeypatch.setattr(efficiency, "shipped", lambda: table)
