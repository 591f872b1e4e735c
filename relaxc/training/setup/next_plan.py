"""Connects the next plan of a run while the old plan can still go on, so that a failure doesn't end the run."""

from __future__ import annotations

from relaxc.errors import ExchangeError
from relaxc.training.attach_results import CheckedModel, Connection, ScheduledPlan
from relaxc.training.setup.checks import AttachOptions
from relaxc.training.setup.consistency import AttachFailedError, failing_together
from relaxc.training.setup.steps import connect


class SwitchError(ExchangeError):
    """The next plan could not be connected on some worker. All workers get this error, and still have the old plan."""


def connect_next_plan(
    checked: CheckedModel, scheduled: ScheduledPlan, options: AttachOptions, running: Connection
) -> Connection:
    """Return the connection of the next plan. No message of the `running` plan may be in flight. Collective.

    Raises:
        SwitchError: (RX0601) Connecting has failed on some worker, for example for lack of memory.
        WorkerLost: (RX0602) Another worker is lost.
    """
    groups = running.groups.for_next_plan()
    try:
        with failing_together(groups):
            return connect(checked, scheduled, options, groups, running=running.failures)
    except AttachFailedError as error:
        raise SwitchError("RX0601", error.message) from error
