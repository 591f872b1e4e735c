"""Starts the exchanges of programs bucket by bucket, while the backward pass runs.

The compiler marks the paths whose first exchange may start early (compiler/passes/overlap.py). These exchanges precede
all others that follow the forward pass, and their buckets are sent in a fixed order. So all workers send the same
messages in the same order, no matter when their gradients become ready, or whether they have any.

An exchange that belongs to optimizer.step() must use the gradients as the loop leaves them, so its early start is
tentative. If a gradient has changed on any worker, all workers undo the exchange and repeat it in the step. Such a loop
is likely to change gradients again, so from then on these exchanges wait for the step.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence

import torch

from relaxc.build import native
from relaxc.kinds import Stage
from relaxc.log import logger
from relaxc.runtime.execution.executor import Executor, GroupBucket
from relaxc.runtime.execution.lockstep_group import LockstepGroup
from relaxc.runtime.execution.tentative_bucket import TentativeBucket
from relaxc.schedule.copies import early_operands


class BackwardOverlap:
    """The early exchanges of the programs of one optimizer's parameters."""

    def __init__(self, lockstep_groups: Sequence[LockstepGroup], executor: Executor) -> None:
        self._lockstep_groups, self._executor = lockstep_groups, executor
        groups = (group for group in lockstep_groups if any(path.overlap for path in group.program.paths))
        self.buckets = sorted((bucket for group in groups for bucket in group.buckets), key=lambda b: b.number)
        """The buckets that are sent early in some iterations."""
        self.on_any_worker: Callable[[bool], bool] | None = None
        """A collective function that returns whether its argument is true on any worker. If it is None, no exchange
        starts tentatively."""
        self.groups: list[LockstepGroup] = []
        """The groups whose first exchange starts early in this iteration, until the stage of that exchange runs."""
        self._unread: deque[GroupBucket] = deque()
        """The buckets whose gradients have not been read yet, in the order in which they are sent."""
        self._unsent: deque[GroupBucket] = deque()
        """The buckets that have been read but not sent. With offload, their gradients are being copied to the host."""
        self._sends: Iterator[None] = iter(())
        self._tentative: dict[int, TentativeBucket] = {}
        """The buckets that were sent tentatively, by number."""

    def begin_iteration(self) -> None:
        """Select the groups that start early. Called when all groups have chosen their paths."""
        stages = tuple(Stage) if self.on_any_worker is not None else (Stage.BACKWARD,)
        self.groups = [group for group in self._lockstep_groups if group.path.overlap in stages]
        order, self._sends = self._executor.start_early(self.groups)
        self._unread, self._unsent, self._tentative = deque(order), deque(), {}

    def send(self, last: float = math.inf, scale: float = 1.0) -> bool:
        """Send the buckets up to number `last`, and return whether there were any.

        Gradients that the backward stage reads are first divided by the loss scale `scale`. With offload, a bucket
        that has not reached the host is left to a later call. Only a call without `last` waits for the copies.
        """
        sent = False
        while self._unread and self._unread[0][1].number <= last:
            group, bucket = self._unread.popleft()
            if group.path.overlap == Stage.BACKWARD:
                multiply_gradients(bucket.sources.values(), 1 / scale)
            else:
                self._tentative[bucket.number] = TentativeBucket(bucket)
            if bucket.offloaded is not None:
                bucket.offloaded.fetch(early_operands(group), in_backward=True)
            self._unsent.append((group, bucket))
            self._send_arrived(wait=False)
            sent = True
        self._send_arrived(wait=last == math.inf)
        return sent

    def _send_arrived(self, wait: bool) -> None:
        while self._unsent:
            group, bucket = self._unsent[0]
            if bucket.offloaded is not None and not bucket.offloaded.has_arrived(early_operands(group), wait):
                return
            self._unsent.popleft()
            next(self._sends, None)

    def confirm(self, stage: Stage) -> list[LockstepGroup]:
        """Return the groups whose first exchange of `stage` has started early, and need not be repeated.

        The call is collective if that exchange is tentative.
        """
        if stage == Stage.START or not self.groups:
            return []
        self.send()
        groups = [group for group in self.groups if group.path.overlap == stage]
        self.groups = [group for group in self.groups if group not in groups]
        if stage == Stage.BACKWARD or not groups:
            return groups
        buckets = [self._tentative.pop(bucket.number) for group in groups for bucket in group.buckets]
        if self.on_any_worker is not None and not self.on_any_worker(not all(b.is_valid() for b in buckets)):
            return groups
        self._undo(buckets)
        if self.on_any_worker is not None and groups[0].worker.rank == 0:
            logger.info(
                "gradients or states were touched between backward() and optimizer.step(), as by clipping, so the "
                "exchange was repeated; from now on it starts in the step and does not overlap with the backward pass"
            )
        self.on_any_worker = None
        return []

    def undo(self) -> None:
        """Restore the residuals from before the tentative exchanges. The step repeats these exchanges."""
        if self._tentative:
            self.send()
            self._undo(self._tentative.values())

    def forget(self) -> None:
        """Forget the tentative exchanges, since other residuals are about to be loaded."""
        self._tentative = {}

    def _undo(self, buckets: Iterable[TentativeBucket]) -> None:
        self._executor.drain()
        for bucket in buckets:
            bucket.undo()


@torch.no_grad()
def multiply_gradients(sources: Iterable[native.GradientSource], factor: float) -> None:
    for source in sources if factor != 1 else ():
        if source.grad is not None:
            source.grad.mul_(factor)
