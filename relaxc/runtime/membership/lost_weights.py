"""Keeps new processes from training on with random weights after all members of a run were lost."""

from __future__ import annotations

import time
from collections.abc import Callable

from relaxc.errors import ExchangeError
from relaxc.log import logger
from relaxc.runtime.detection.liveness import own_socket
from relaxc.runtime.membership.current_view import POLL_INTERVAL
from relaxc.runtime.membership.membership import Membership


def wait_for_weights(membership: Membership, change_view: Callable[[], None]) -> None:
    """Before an iteration, wait until a member has resumed from a checkpoint or has come back with the run's weights.

    Raises ExchangeError RX0651 after the timeout.
    """
    if not (lost := membership.view.lost_iterations):
        return
    message = f"the run has finished {lost} iterations, and no worker has its weights any more"
    logger.warning("%s; waiting for a worker that resumes from a checkpoint", message)
    end = time.monotonic() + membership.limits.timeout
    while membership.view.lost_iterations:
        while not membership.change_requested and time.monotonic() < end:
            own_socket().record_wait()
            time.sleep(POLL_INTERVAL)
        if membership.replica.any(time.monotonic() >= end):
            membership.close(message)
            help = "call relaxed.resume() after attach, or begin a new run with another `run=`"
            raise ExchangeError("RX0651", message, help)
        change_view()
