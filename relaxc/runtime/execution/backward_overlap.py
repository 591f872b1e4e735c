"""Starts the exchanges of programs bucket by bucket, while the backward pass runs.

The compiler marks the paths whose first exchange may start early (compiler/passes/overlap.py). These exchanges precede
all others that follow the forward pass, and their buckets are sent in a fixed order. So all workers send the same
messages in the same order, no matter when their gradients become ready, or whether they have any.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterable, Iterator, Sequence

import torch

from relaxc.build import native
from relaxc.runtime.execution.executor import Executor, GroupBucket
from relaxc.runtime.execution.lockstep_group import LockstepGroup
from relaxc.schedule.copies import early_operands


class BackwardOverlap:
    """Starts exchanges during the backward pass, for the lockstep groups of one optimizer that allow this."""

    def __init__(self, groups: Sequence[LockstepGroup], executor: Executor) -> None:
        self._lockstep_groups, self._executor = groups, executor
        self.buckets = sorted((bucket for group in groups for bucket in group.buckets), key=lambda b: b.number)
        """The buckets that are sent early in some iterations."""
        self._groups: list[LockstepGroup] = []
        """The groups whose first exchange starts early in this iteration, until the backward stage runs."""
        self._unread: deque[GroupBucket] = deque()
        """The buckets whose gradients have not been read yet, in the order in which they are sent."""
        self._unsent: deque[GroupBucket] = deque()
        """The buckets that have been read but not sent. With offload, their gradients are being copied to the host."""
        self._sends: Iterator[None] = iter(())

    def begin_iteration(self) -> None:
        """Select the groups that start early. Called when all groups have chosen their paths."""
        self._groups = [group for group in self._lockstep_groups if group.path.overlaps]
        order, self._sends = self._executor.start_early(self._groups)
        self._unread, self._unsent = deque(order), deque()

    def send(self, last: float = math.inf, scale: float = 1.0) -> bool:
        """Send the buckets up to number `last`, and return whether there were any.

        The gradients are first divided by the loss scale `scale`. With offload, a bucket that has not reached the host
        is left to a later call. Only a call without `last` waits for the copies.
        """
        sent = False
        while self._unread and self._unread[0][1].number <= last:
            group, bucket = self._unread.popleft()
            multiply_gradients(bucket.sources.values(), 1 / scale)
            if bucket.offloaded is not None:
                bucket.offloaded.fetch(early_operands(group), in_backward=True)
            self._unsent.append((group, bucket))
            self._send_arrived(wait=False)
            sent = True
        if self._unsent:
            self._send_arrived(wait=last == math.inf)
        return sent

    def _send_arrived(self, wait: bool) -> None:
        while self._unsent:
            group, bucket = self._unsent[0]
            if bucket.offloaded is not None and not bucket.offloaded.has_arrived(early_operands(group), wait):
                return
            self._unsent.popleft()
            next(self._sends, None)

    def finish(self) -> list[LockstepGroup]:
        """Send the remaining buckets, and return the groups whose first exchange has started early."""
        self.send()
        groups, self._groups = self._groups, []
        return groups


@torch.no_grad()
def multiply_gradients(sources: Iterable[native.GradientSource], factor: float) -> None:
    if factor == 1:
        return
    for source in sources:
        if source.grad is not None:
            source.grad.mul_(factor)
