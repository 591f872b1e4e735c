"""Prevents deadlock and drift among the processes of a host, while they act as one worker.

**Other collective calls in backward().** While the host mean overlaps with a backward pass, a process waits for the
other processes in the middle of the pass. That wait would deadlock in this case:

    rank 0   has no gradient for a parameter of the first bucket, so it sends that bucket only at the end of the pass.
             On its way there it waits for rank 1 in the all-reduce of a SyncBatchNorm.
    rank 1   waits for the first bucket, before it reaches the SyncBatchNorm.

So the first pass averages all buckets at its end. Later passes overlap only if no pass so far has made such a call.

**Steps.** With local steps, only the leader's updates leave the host, and no exchange makes the processes equal again.
So after each pass, a process reports to the next process of its host whether it has stepped, and periodically adds a
checksum of its weights. The receiver compares this report with its own in the next pass, before the host mean:

    Ranks 0, 1 and 2 share a host, and report to ranks 1, 2 and 0. If only rank 1 skips its step, 1 and 2 raise RX0605.
"""

from contextlib import suppress

import torch
import torch.distributed as dist

from relaxc.base.log import logger
from relaxc.base.torch_compat.distributed import unprofiled
from relaxc.comm.collectives import checksum, count_user_calls
from relaxc.errors import ExchangeError
from relaxc.model.remedies import WORKER_PER_PROCESS
from relaxc.worker.attach_results import Connection, ScheduledPlan
from relaxc.worker.setup.argument_checks import AttachOptions


class IntraHostSync:
    """Watches the backward passes outside of no_sync(). `BackwardPass` calls the methods for a pass."""

    _pass_events = 0
    """The backward passes that any plan has begun or ended. Another plan's host mean is a collective call, too."""

    def __init__(self, options: AttachOptions, scheduled: ScheduledPlan, connection: Connection) -> None:
        assert connection.host is not None
        self._groups = connection.host.groups
        self._hosts = scheduled.hosts
        self._options = options
        self._failures = connection.failures
        self._gradients = connection.gradients
        self._has_other_calls: bool | None = None
        """Whether any pass has had another collective call. None before the first pass has ended."""
        self._calls_at_start = self._steps = 0
        self._weights = scheduled.weights_with("local", "runs") if self._groups.workers > 1 else []
        self._owes_report = False
        self._reports = torch.zeros(2, 2, dtype=torch.int64, device="cpu")
        """The reports of this process and of the previous one. A report is [1 if it has stepped, checksum or 0]."""
        self._messages: list[dist.Work] = []

    def begin_pass(self) -> bool:
        """Return whether the host mean may overlap with the pass that begins."""
        IntraHostSync._pass_events += 1
        self._calls_at_start = self._count_calls()
        return self._has_other_calls is False

    def end_pass(self) -> None:
        if not self._has_other_calls:
            self._has_other_calls = self._count_calls() != self._calls_at_start
            if self._has_other_calls and self._hosts.rank == 0:
                logger.info("backward() makes other collective calls, so the gradients are sent at its end")
        IntraHostSync._pass_events += 1
        self._owes_report = bool(self._weights)

    def _count_calls(self) -> int:
        return count_user_calls(self._options.group) + IntraHostSync._pass_events

    def pre_step(self) -> None:
        """Report that this process steps. This must happen before the plan waits for another process in the step."""
        if self._owes_report:
            self._steps += 1
            is_due = self._options.check_every and self._steps % self._options.check_every == 0
            self._report(1, int(checksum(self._weights)) if is_due else 0)

    def _report(self, has_stepped: int, weights_checksum: int) -> None:
        groups = self._groups
        own, previous = self._reports
        self._owes_report = False
        own[0], own[1] = has_stepped, weights_checksum
        with suppress(RuntimeError), unprofiled():  # A process may have ended; the host mean notices a failure.
            receive = groups.control.recv([previous], (groups.rank - 1) % groups.workers, 0)
            self._messages = [receive, groups.control.send([own], (groups.rank + 1) % groups.workers, 0)]

    def before_sending(self) -> None:
        """Compare the reports of this process and the previous one. Raises ExchangeError (RX0605) if they differ."""
        if self._owes_report:
            self._report(0, 0)
        if not self._messages:
            return
        with self._failures.collective(iteration=lambda: self._gradients.passes):
            while self._messages:
                self._groups.collective(self._messages.pop, sent=0)
        own, previous = self._reports.tolist()
        if own == previous:
            return
        ranks = self._hosts.rank, self._hosts.local[self._groups.rank - 1]
        if own[0] != previous[0]:
            stepped, skipped = ranks if own[0] else reversed(ranks)
            difference = f"rank {stepped} has stepped after the last backward pass, and rank {skipped} has not"
            remedy = "decide to skip a step by the gradients, which are equal within a host, and not by the loss"
        else:
            difference = f"the weights of ranks {min(ranks)} and {max(ranks)} differ"
            remedy = "look for code that changes weights, gradients or the optimizer on some processes only"
        message = f"{difference}, although both act as one worker on their host"
        raise ExchangeError("RX0605", message, f"{remedy}; or {WORKER_PER_PROCESS}")
