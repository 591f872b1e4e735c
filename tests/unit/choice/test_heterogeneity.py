"""The measurement of how much the workers' data differ."""

from __future__ import annotations

import math
from collections.abc import Callable

import pytest
import torch
from relaxc.choice.heterogeneity import FEWEST_STEPS, MOST_STEPS, SKETCH_SIZE, Sketcher, has_sites, heterogeneity_of
from torch import nn

SIZES = (5, SKETCH_SIZE, 3000)
Passes = Callable[[int, int], list[torch.Tensor]]
"""Returns the gradient of each backward pass of a process in a step."""


def noise(*seed: int) -> torch.Tensor:
    return torch.randn(sum(SIZES), generator=torch.Generator().manual_seed(hash(seed)))


def gradient(process: int, step: int, share: float) -> torch.Tensor:
    """Return a large common part plus a deviation, of whose variance the `share` is the same in each step."""
    return 3 * noise(0) + math.sqrt(share) * noise(1, process) + math.sqrt(1 - share) * noise(2, process, step)


def measure(passes: Passes, workers: str = "abcd", dtype: torch.dtype = torch.float32) -> tuple[float, int]:
    """Return the heterogeneity, and the steps that it has needed. `workers` names the worker of each process."""
    models = [[nn.Parameter(torch.zeros(size, dtype=dtype)) for size in SIZES] for _ in workers]
    sketchers = [Sketcher(weights, worker) for weights, worker in zip(models, workers, strict=True)]
    for step in range(MOST_STEPS):
        for process, (weights, sketcher) in enumerate(zip(models, sketchers, strict=True)):
            for of_pass in (of_step := passes(process, step)):
                torch.cat(weights).backward(of_pass)
                sketcher.after_exchange(ends_step=of_pass is of_step[-1])
        if (found := heterogeneity_of([sketcher.sketches() for sketcher in sketchers])) is not None:
            return found, step + 1
    raise AssertionError("the measurement doesn't end")


@pytest.mark.parametrize("share", [0.0, 0.3, 1.0])
def test_the_heterogeneity_is_about_the_share_of_the_deviations_that_persists(share: float) -> None:
    found, steps = measure(lambda process, step: [gradient(process, step, share)])
    assert found == pytest.approx(share, abs=0.07) and has_sites(found) == (share > 0)
    assert steps < MOST_STEPS / 2


def test_a_weak_difference_needs_more_steps() -> None:
    assert measure(lambda process, step: [gradient(process, step, 0.05)])[1] > FEWEST_STEPS


def test_equal_gradients_are_equal_data() -> None:
    assert measure(lambda _, step: [noise(step)]) == (0.0, FEWEST_STEPS)


def test_one_large_element_does_not_decide() -> None:
    large = 1000 * (torch.arange(sum(SIZES)) == 0)
    assert not has_sites(measure(lambda process, step: [gradient(process, step, 0) + process * large])[0])


def test_the_processes_of_a_worker_count_together() -> None:
    def passes(process: int, step: int) -> list[torch.Tensor]:
        return [gradient(process, step, 0) + noise(3, process % 2)]

    assert [has_sites(measure(passes, workers)[0]) for workers in ("abab", "aabb")] == [True, False]


def test_the_passes_of_a_step_add_up_and_a_loss_scale_has_no_effect() -> None:
    def scaled_passes(process: int, step: int) -> list[torch.Tensor]:
        other = noise(3, process, step)
        return [2**step * other, 2**step * (gradient(process, step, 0.3) - other)]

    wanted = measure(lambda process, step: [gradient(process, step, 0.3)])
    assert measure(scaled_passes) == pytest.approx(wanted, abs=0.005)


@pytest.mark.parametrize(("overflows", "wanted"), [(3, (1, 3 + FEWEST_STEPS)), (MOST_STEPS, (0, MOST_STEPS))])
def test_a_step_with_an_overflow_does_not_count(overflows: int, wanted: tuple[float, int]) -> None:
    def passes(process: int, step: int) -> list[torch.Tensor]:
        return [gradient(process, step, 1) * (math.inf if process == 1 and step < overflows else 1)]

    assert measure(passes) == pytest.approx(wanted)


def test_large_gradients_in_float16_do_not_overflow() -> None:
    found, _ = measure(lambda process, step: [(4000 * gradient(process, step, 0.3)).half()], dtype=torch.float16)
    assert has_sites(found)


@pytest.mark.parametrize("is_dropped", [False, True])
def test_the_hooks_end_with_the_last_step_or_with_the_sketcher(is_dropped: bool) -> None:
    weight = nn.Parameter(torch.zeros(3))
    sketchers = [Sketcher([weight], "a")]
    for _ in range(MOST_STEPS - 1):
        sketchers[0].after_exchange(ends_step=True)
    assert weight._backward_hooks
    sketchers.clear() if is_dropped else sketchers[0].after_exchange(ends_step=True)
    assert not weight._backward_hooks
