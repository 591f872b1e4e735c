"""Connects the next plan of a run while the old plan can still go on, so that a failure doesn't end the run.

While they connect, the workers gather messages from each other several times. A worker that fails to connect sends its
error in the next of these gathers. So all workers learn of the failure at the same point, and all of them keep the old
plan.
"""

from __future__ import annotations

import torch

from relaxc.errors import ExchangeError, RelaxError, WorkerLost
from relaxc.training.attach_results import CheckedModel, Connection, ScheduledPlan
from relaxc.training.comm.failure import first_line
from relaxc.training.comm.process_groups import ProcessGroups
from relaxc.training.model.parameters import gather_over_replica
from relaxc.training.setup.checks import AttachOptions
from relaxc.training.setup.consistency import AttachFailedError, confirm_success, report_failure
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
    if checked.device.type == "cuda":
        torch.cuda.empty_cache()  # NCCL allocates outside of torch's cache, which may fill the device.
    groups = running.groups.for_next_plan()
    connection, failure = None, ""
    try:
        connection = connect(checked, scheduled, options, groups, running=running.failures)
        confirm_success(groups)
    except AttachFailedError as error:
        failure = error.message
    except WorkerLost:
        if not (failure := _failure_of_others(groups)):
            raise
    except Exception as error:  # noqa: BLE001 - the old plan is healthy, so no error of the next plan ends the run
        failure = report_failure(groups, reason_of(error)).message
    # Each shard of a replica has its own groups, and all shards must have the same plan.
    failure = next(filter(None, gather_over_replica(failure, checked.parameters)), "")
    if failure:
        raise SwitchError("RX0601", failure)  # The threads of the new connection end when it is freed.
    assert connection is not None
    return connection


def _failure_of_others(groups: ProcessGroups) -> str:
    """Return the failure that another worker has reported, or an empty string.

    A process that fails to connect its host looks like a lost worker to the other processes of this host.
    """
    try:
        confirm_success(groups)
    except AttachFailedError as error:
        return error.message
    return ""


def reason_of(error: Exception) -> str:
    """Return one line about an error, for the log."""
    return error.message if isinstance(error, RelaxError) else f"{type(error).__name__}: {first_line(str(error))}"
