"""Decides after how many exchanges the processes send and read their reports, so that the reports cost no time."""

from __future__ import annotations

import math

from relaxc.choice.reports import StepReport
from relaxc.choice.times import SAMPLES, TypicalStep

SECONDS_BETWEEN_REPORTS = 1.0
SECONDS_WHILE_SEARCHING = 0.1
SECONDS_PER_PROCESS = 0.01
"""Rank 0 merges all reports, so a run with many processes reports less often."""
ROUND_TRIPS, POLLING_SECONDS = 4, 0.01
"""On an idle link, a round of reports takes up to ROUND_TRIPS round trips to the store, plus POLLING_SECONDS.
Two round trips would suffice if all processes sent at the same time, and polled at the right moment."""
MOST_STEPS = 8
"""A report is read after at most this many steps, since the steps may have become much slower."""
NEGLIGIBLE_SHARE = 0.01
"""If a round takes less than this share of a step, a run that searches for a plan waits for the round at once."""


def exchanges_until_report(report: StepReport, times: TypicalStep, is_searching: bool) -> int:
    """Return the exchanges from reading `report` until sending the next one. The first steps are all reported."""
    if times.steps < SAMPLES and not is_searching:
        return 0
    seconds = SECONDS_WHILE_SEARCHING if is_searching else SECONDS_BETWEEN_REPORTS
    return int(max(seconds, SECONDS_PER_PROCESS * sum(report.machines.values())) / times.step * times.exchanges)


def next_report_without_steps(exchanges: int) -> int:
    """Return when to report again if no step has ended yet. A script without an optimizer never ends a step."""
    return exchanges + exchanges // SAMPLES


def exchanges_until_read(last: StepReport, times: TypicalStep, is_searching: bool, stride: int) -> int:
    """Return the exchanges from sending a report until reading the merged report, which should have arrived by then.

    `stride` is the number of exchanges in a step. A worker may be that far ahead, so an earlier read would block.
    """
    on_idle_link = 2 * ROUND_TRIPS * last.latency + POLLING_SECONDS
    if is_searching and on_idle_link < NEGLIGIBLE_SHARE * times.step:
        return 0
    steps = max(on_idle_link, last.round_seconds) / times.step  # The reports may queue behind the gradients.
    return max(math.ceil(min(steps, MOST_STEPS) * times.exchanges), stride)
