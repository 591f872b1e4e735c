"""A small table of efficiencies with invented values, so that no test depends on the measured ones."""

from __future__ import annotations

from relaxc.planner.search.measurements import Measurement, Table

EIGHT_BITS, FOUR_BITS = (f"relax gradients {{ compress = {codec} }}" for codec in ("8bit", "4bit"))
DELAYED = "relax gradients { delay = 1 }"
TASKS = {"gpt": "a GPT", "cnn": "a convolutional network"}
BY_SPEC = {
    "alone": (0.36, 0.36),
    "allreduce": (1.0, 1.0),
    "bf16": (1.02, 1.0),
    EIGHT_BITS: (1.0, 1.0),
    FOUR_BITS: (1.0, 0.98),
    DELAYED: (0.5, 0.7),
    "local_sgd": (0.7, 0.8),
}


def measurement(spec: str, efficiency: float, **changes: object) -> Measurement:
    usual = {"task": "gpt", "steps": 1000, "workers": 4, "data": "equal", "network": "", "bytes": 0.1}
    return Measurement(spec=spec, efficiency=efficiency, **{**usual, **changes})


def table(*more: Measurement, **changed: tuple[float, float]) -> Table:
    """The efficiencies of BY_SPEC on both tasks, except for the specs in `changed`, and `more`."""
    rows = [
        measurement(spec, value, task=task)
        for spec, values in {**BY_SPEC, **changed}.items()
        for task, value in zip(TASKS, values, strict=True)
    ]
    return Table(TASKS, ("allreduce", "bf16", DELAYED, "local_sgd"), (*rows, *more))
