"""Only the time that all processes wait for the network counts as a wait."""

import pytest
import torch

from relaxc.autotune.preparer import TrialPreparer
from relaxc.autotune.reports import MOST_STEPS, StepReport, merge, steps_until_read, steps_until_report
from relaxc.autotune.timer import StepTimer
from relaxc.autotune.times import SAMPLES, StepSample, TypicalStep, merge_samples, typical_step
from relaxc.autotune.traffic import ExchangeSize


def step_of(*waits_by_process: list[float]) -> TypicalStep:
    """Return the typical step of processes whose steps take a second, and have these waits."""
    times = typical_step(merge_samples([[StepSample(1, 1, 1.0, waits)] for waits in waits_by_process]))
    assert times is not None
    return times


def test_a_wait_for_a_slow_process_is_no_wait_for_the_network() -> None:
    assert step_of([0.9], [0.01]).waiting == 0.01


def test_each_exchange_of_a_step_may_have_another_slowest_process() -> None:
    assert step_of([0.4, 0.01], [0.02, 0.4]).waiting == pytest.approx(0.03)


def test_processes_with_different_numbers_of_waits_compare_their_sums() -> None:
    assert step_of([0.1, 0.1, 0.1], [0.05, 0.2]).waiting == pytest.approx(0.25)


def test_processes_may_be_slow_in_turns() -> None:
    by_process = [[StepSample(n, 1, 1.0, [0.01 if n % 2 == rank else 0.9]) for n in range(SAMPLES)] for rank in (0, 1)]
    assert typical_step(merge_samples(by_process)).waiting == 0.01


def test_two_processes_may_take_turns_at_being_ahead_on_a_link_with_a_long_latency() -> None:
    """Each step computes for 0.03 s. These times were measured with `bf16` and a latency of 0.1 s."""
    turns = [(0.24, [0.21]), (0.44, [0.41])]
    by_process = [[StepSample(n, 1, *turns[(n + rank) % 2]) for n in range(SAMPLES)] for rank in (0, 1)]
    times = typical_step(merge([StepReport(samples=samples, latency=0.1) for samples in by_process]).samples)
    assert (times.step, times.computing) == pytest.approx((0.34, 0.03))


def test_the_policy_is_asked_again_if_the_first_steps_have_seemed_to_compute_for_too_long() -> None:
    preparer = TrialPreparer(torch.device("cpu"))
    preparer.times = TypicalStep(step=2.5, waiting=1.6, link=1.6)
    assert [preparer.is_stale(preparer.times._replace(step=step)) for step in (2.0, 1.7)] == [False, True]


def test_only_the_samples_that_all_processes_have_are_merged() -> None:
    by_process = [[StepSample(number, 1, 1.0, [0.5]) for number in numbers] for numbers in ((1, 2, 3), (2, 3, 4))]
    assert [sample.number for sample in merge_samples(by_process)] == [2, 3]
    assert typical_step(merge_samples([by_process[0], []])) is None


def test_an_occasional_evaluation_and_a_slow_first_step_do_not_count() -> None:
    samples = [StepSample(n, 1, 12.0, [3.0]) if n % 4 == 0 else StepSample(n, 1, 1.0, [0.01]) for n in range(SAMPLES)]
    assert typical_step(samples)[:2] == typical_step(samples[:2])[:2] == (1.0, 0.01)


def test_a_sample_of_several_steps_gives_the_times_of_one_step() -> None:
    times = typical_step([StepSample(8, 4, 4.0, [0.5, 0.5], in_flight=3.0, overlap=2.0)])
    assert times == TypicalStep(step=1.0, waiting=0.25, link=0.75, overlap=0.5, steps=4)


def test_a_sample_that_is_unread_at_a_switch_of_plans_does_not_count_for_the_new_plan() -> None:
    """On a GPU, the timer can read a sample only some steps after its end."""
    timer = StepTimer(torch.device("cpu"))
    for number in (1, 2):
        timer.restart()
        timer.begin_sample(workers=[])
        timer.end_sample(number, steps=1, workers=[])
    assert [sample.number for sample in timer.samples()] == [2]


def test_a_long_sample_does_not_keep_the_marks_of_each_bucket() -> None:
    timer = StepTimer(torch.device("cpu"))
    timer._mark = iter(range(1000)).__next__
    timer.begin_sample(workers=[])
    for _ in range(100):
        with timer.blocking():
            assert not timer._current.blocking_calls
    timer.end_sample(1, steps=100, workers=[])
    assert timer.samples()[0].blocked == 100


def test_the_merged_report_has_what_holds_for_all_processes() -> None:
    size = ExchangeSize([], 8.0, 2, 2, has_gpu_kernels=False)
    first = StepReport(rank=0, machines={"a": 1}, built=["four_bits", "three_bits"], size=size, connected=["four_bits"])
    second = StepReport(rank=1, machines={"a": 1}, built=["four_bits"], failure="full", missing_memory=9)
    merged = merge([second, first])
    assert (merged.machines, merged.built, merged.failure) == ({"a": 2}, ["four_bits"], "full")
    assert (merged.size, merged.missing_memory, merged.connected) == (size, 9, [])


SHORT = TypicalStep(0.01, 0.0, 0.0)
TWO_HOSTS = StepReport(machines={"a": 1, "b": 1}, latency=1e-4)


def test_reports_are_rare_unless_the_run_begins_or_searches() -> None:
    assert steps_until_report(TWO_HOSTS, SHORT, is_preparing=False) == 100
    assert steps_until_report(StepReport(machines={"a": 1000}), SHORT, is_preparing=False) == 1000
    assert steps_until_report(TWO_HOSTS, SHORT, is_preparing=True) == 10
    assert steps_until_report(TWO_HOSTS, SHORT._replace(steps=2), is_preparing=False) == 0


@pytest.mark.parametrize(
    ("step", "latency", "is_preparing", "steps"),
    [
        (0.01, 1e-4, False, 2),
        (0.01, 1.0, False, MOST_STEPS),
        (0.25, 0.1, False, 4),
        (2, 1e-4, False, 1),
        (2, 1e-4, True, 0),
        (5, 1e-4, False, 0),
    ],
)
def test_a_report_is_read_when_it_has_probably_arrived(
    step: float, latency: float, is_preparing: bool, steps: int
) -> None:
    last = StepReport(samples=[StepSample(1, 1, step, [0.0])], latency=latency)
    assert steps_until_read(last, is_preparing) == steps
