"""A run gets the statistical efficiency for its number of workers."""

import pytest

from relaxc.predict import efficiency
from relaxc.predict.cost_model import CANDIDATES, LOCAL_STEPS, efficiency_of
from relaxc.predict.efficiency import ALONE, Measurement, for_workers, measured, of_one_host

VALUES = {(2, "short"): (1.0, 1.0), (4, "short"): (0.9, 0.9, 0.9), (4, "long"): (0.6, 0.7), (16, "short"): (0.8, 0.8)}
STEPS = {"short": 100, "long": 1000}
TWO_BITS, LATE_UPDATES = CANDIDATES[-1], LOCAL_STEPS[0]


@pytest.fixture(autouse=True)
def table(monkeypatch: pytest.MonkeyPatch) -> None:
    rows = [
        Measurement(spec, f"{suite} {index} with {workers}", workers, suite, STEPS[suite], value)
        for spec in (TWO_BITS.spec, LATE_UPDATES.spec, ALONE)
        for (workers, suite), values in VALUES.items()
        for index, value in enumerate(values)
    ]
    rows += [Measurement("diloco", "gpt", 4, "other", steps, 0.1) for steps in (10, 40)]
    monkeypatch.setattr(efficiency, "shipped", lambda: rows)


@pytest.mark.parametrize(
    ("workers", "wanted"),
    [
        (2, "1.00 on 2 tasks of 100 steps with 2 workers"),
        (3, "0.90 (0.60 to 0.90) on 5 tasks of 100 to 1,000 steps with 4 workers"),
        (4, "0.90 (0.60 to 0.90) on 5 tasks of 100 to 1,000 steps with 4 workers"),
        (8, "0.80 on 2 tasks of 100 steps with 16 workers"),
        (16, "0.80 on 2 tasks of 100 steps with 16 workers"),
        (31, "0.67 on 2 tasks of 100 steps with 16 workers"),
    ],
)
def test_local_steps_get_the_figure_for_the_next_higher_number_of_workers(workers: int, wanted: str) -> None:
    found = efficiency_of(LATE_UPDATES, workers)
    assert (found.with_basis, found.is_extrapolated) == (wanted, workers > 16)


@pytest.mark.parametrize(
    ("workers", "wanted"),
    [
        (2, "0.85 (0.60 to 1.00) on 4 tasks of 100 to 1,000 steps with 2 to 4 workers"),
        (4, "0.90 (0.60 to 0.90) on 5 tasks of 100 to 1,000 steps with 4 workers"),
        (64, "0.75 (0.60 to 0.80) on 4 tasks of 100 to 1,000 steps with 4 to 16 workers"),
    ],
)
def test_the_autotuner_counts_the_long_tasks_for_any_number_of_workers(workers: int, wanted: str) -> None:
    found = efficiency_of(TWO_BITS, workers)
    assert (found.with_basis, found.is_extrapolated) == (wanted, workers > 16)


def test_one_host_alone_lies_between_its_measurements() -> None:
    assert [of_one_host(workers).median for workers in (4, 8, 16, 31)] == pytest.approx([0.9, 0.85, 0.8, 2 / 3])


def test_runs_of_one_task_give_no_efficiency() -> None:
    assert measured("diloco") is None and for_workers("diloco", 4, depends_on_workers=True) is None
