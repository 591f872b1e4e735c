"""Logs the progress of a long transfer outside of the steps, such as the weights in consensus()."""

import os
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager

from relaxc.base.log import logger
from relaxc.base.units import format_bytes, format_seconds
from relaxc.comm.connections import bytes_by_host

FIRST_LINE, LONGEST_PAUSE = 10.0, 60.0
"""The seconds until the first line. The pause after a line is as long as the transfer so far, up to LONGEST_PAUSE."""
SENDS_WEIGHTS = "the replicas differ, so the first one sends its weights"

copied_bytes = 0.0
"""The bytes that have left this host in `Replicas.copying`, for the run summary. No plan counts them."""


@contextmanager
def showing_progress(what: str, size: float, is_logged: bool, directions: int = 1) -> Iterator[None]:
    """Log how many of `size` bytes the block has sent. `what` begins the line, as in "rank 0 sends its weights".

    The kernel counts the bytes, so the transfer needs no smaller messages, each of which would take a round trip.
    With two `directions`, the block also receives `size` bytes. Gloo may serve them in turn, so their mean counts.
    """
    if not (is_logged and size) or os.environ.get("LOCAL_RANK", "0") != "0":  # Each shard has its own transfer.
        yield
        return
    start, before, has_ended = time.monotonic(), bytes_by_host(), threading.Event()

    def log_lines() -> None:
        while not has_ended.wait(min(max(time.monotonic() - start, FIRST_LINE), LONGEST_PAUSE)):
            by_host = bytes_by_host() - before
            moved = by_host.total() - by_host[""] or by_host[""]  # A tunnel may begin on this host.
            sent, seconds = min(moved / directions, size), format_seconds(time.monotonic() - start)
            logger.info("%s: %s of %s after %s", what, format_bytes(sent), format_bytes(size), seconds)

    threading.Thread(target=log_lines, name="relaxc progress", daemon=True).start()
    try:
        yield
    finally:
        has_ended.set()
