"""The saved runs of the convergence benchmark meet the targets for the default plans."""

from statistics import fmean, median

import pytest

from benchmarks.convergence.efficiency import efficiency, fraction_of_bytes, saved_efficiencies
from benchmarks.convergence.results import SavedRuns
from benchmarks.convergence.tasks import ORDINARY, SMALL, UNEVEN, Task


@pytest.fixture(scope="module")
def saved() -> SavedRuns:
    return SavedRuns(minutes=0)


@pytest.mark.parametrize("task", UNEVEN, ids=lambda task: task.name)
def test_two_bits_trains_weak_rows_minor_losses_and_regressions(saved: SavedRuns, task: Task) -> None:
    assert efficiency(saved, task, "two_bits", seeds=3).value >= 0.9


def test_two_bits_needs_few_extra_steps_on_each_ordinary_task(saved: SavedRuns) -> None:
    found = saved_efficiencies(saved, "two_bits")
    values = [found[task.name] for task in ORDINARY]
    assert median(values) >= 0.97 and min(values) >= 0.92


def test_late_updates_loses_little_since_fitted_keeps_the_size_of_a_block(saved: SavedRuns) -> None:
    found, with_shrunken_blocks = saved_efficiencies(saved, "late_updates"), 0.9502
    assert fmean(found[task.name] for task in SMALL) >= with_shrunken_blocks - 0.01


@pytest.mark.parametrize(
    ("spec", "with_few_scales"), [("four_bits", 0.12575), ("three_bits", 0.09453), ("two_bits", 0.06903)]
)
def test_the_scales_of_all_rows_and_columns_add_few_bytes_for_gpt2(spec: str, with_few_scales: float) -> None:
    assert fraction_of_bytes(spec) <= 1.01 * with_few_scales
