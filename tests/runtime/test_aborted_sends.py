"""An abort ends the wait for a partly written control message. Gloo alone would wait until the timeout."""

import os
import signal
import time
from functools import partial
from pathlib import Path

import pytest
import torch
from pool import Pool
from waiting import HANG, until

from relaxc.comm.process_groups import CollectiveError, make_groups
from relaxc.comm.rendezvous import rendezvous_of

BYTES = 1 << 26
"""The size of the message. It exceeds the buffers of both sockets."""
PAUSE = 0.2
"""The seconds that Gloo gets to start an operation. If it takes longer, the test passes with no partly written send."""


def is_stopped(pid: int) -> bool:
    return "T (stopped)" in Path(f"/proc/{pid}/status").read_text()


def abort_during_a_send(rank: int, _workers: int, is_broadcast: bool) -> None:
    groups = make_groups(rendezvous_of(None), 2 * HANG).with_waiter()
    _, receiver_pid = groups.gather(os.getpid())
    tensor = torch.zeros(BYTES, dtype=torch.uint8)
    send_or_recv = partial(groups.control.recv if rank else groups.control.send, [tensor], 1 - rank, 0)
    start_operation = partial(groups.control.broadcast, tensor, 0) if is_broadcast else send_or_recv
    if rank == 0:
        until(lambda: is_stopped(receiver_pid))
    work = start_operation()
    time.sleep(PAUSE)
    if rank == 1:
        signal.raise_signal(signal.SIGSTOP)
    groups.abort()
    try:
        with pytest.raises(CollectiveError):
            groups.collective(lambda: work, sent=0)
        del send_or_recv, start_operation
        groups.close()  # Closing the group must not block on the aborted operation.
    finally:
        os.kill(receiver_pid, signal.SIGCONT)


@pytest.mark.parametrize("is_broadcast", [False, True])
def test_an_abort_ends_a_send_to_a_stopped_worker(pool: Pool, is_broadcast: bool) -> None:
    pool.run(abort_during_a_send, 2, is_broadcast)
    pool.close()  # An aborted broadcast leaves threads on rank 0, which would break tests that count threads.
