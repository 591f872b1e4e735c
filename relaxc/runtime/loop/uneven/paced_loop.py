"""`AttachedPlan.paced`: a loop whose slow workers skip forward and backward, while `t` is the same on all workers.

A skipped iteration has all events of the plan, but no gradient and no update, like a step that a GradScaler skips. So
messages, random numbers, checkpoints and changes of the members need not know of the pace.
"""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from typing import Any

import torch

from relaxc.errors import ExchangeError
from relaxc.kinds import OperationKind
from relaxc.log import logger
from relaxc.runtime.attach_results import Connection
from relaxc.runtime.loop.attachment import Attachment
from relaxc.runtime.loop.replica_calls import mean_over_replica
from relaxc.runtime.loop.uneven.pace import Pace, PacedIteration
from relaxc.runtime.loop.uneven.refusals import BodyChecks, check_plan
from relaxc.runtime.loop.uneven.step_times import StepTimes
from relaxc.runtime.remedies import ONE_WORKER_PER_HOST, WORKER_PER_PROCESS


class PacedLoop:
    """Runs one call of `paced()`. Raises ExchangeError (RX0750) if the plan can't be paced."""

    def __init__(self, attachment: Attachment, schedulers: Sequence[Any]) -> None:
        check_plan(attachment.scheduled.manifest)
        if attachment.scheduled.worker_hosts is not None:
            raise ExchangeError("RX0750", f"paced(), while {ONE_WORKER_PER_HOST}", WORKER_PER_PROCESS)
        self._attachment, self._schedulers = attachment, schedulers
        self._pace, self._periods = Pace(), set[int]()
        self._connection = attachment.connection
        self._waited = _waited(self._connection)
        """The seconds of all waits until the end of the last iteration."""
        self._has_warned = False

    def iterations(self, end: int) -> Iterator[int]:
        """Run the iterations of the run before `end`. Yield each iteration that this worker computes."""
        attachment, progress, is_first = self._attachment, self._attachment.progress, True
        self._times = StepTimes(self._connection.groups)
        try:
            while progress.iterations < end:
                attachment.iteration.start()  # a change of the members may also change the iteration
                self._follow_view()
                if progress.iterations < end:
                    yield from self._iteration(PacedIteration(progress.iterations, self._periods, is_first))
                    is_first = False
        finally:
            attachment.iteration.paced = None
            self._times.poller.stop()

    def _follow_view(self) -> None:
        """Switch to the new connection after a change of the members."""
        if self._connection is not self._attachment.connection:
            self._times.poller.stop(0)
            self._connection = self._attachment.connection
            self._times, self._waited = StepTimes(self._connection.groups), _waited(self._connection)
            self._pace.restart()

    def _iteration(self, paced: PacedIteration) -> Iterator[int]:
        connection, pace = self._connection, self._pace
        computes = paced.is_first or self._ends_period(paced.t) or self._should_compute()
        ends_round = not connection.failures.view_ended and _ends_round(connection)
        self._attachment.iteration.paced = paced
        started, waited_before = self._now(), _waited(connection)
        if computes:
            checks = BodyChecks(self._attachment, self._schedulers)
            yield paced.t
            self._attachment.iteration.finish_skipped_step()
            if not connection.failures.view_ended:
                checks.check(paced)
        else:
            self._skip()
        waited = _waited(connection)
        busy = self._now() - started - (waited - waited_before)
        if computes and not paced.is_common and busy > 0:  # after every(), the body may have run an evaluation
            pace.measure(busy)
        pace.advance(computes, busy, waited - self._waited)
        if ends_round or paced.is_common:
            pace.restart()
        self._times.own, self._waited = pace.step, waited

    def _ends_period(self, t: int) -> bool:
        """Whether `AttachedPlan.every` will return True after iteration t."""
        asked = self._attachment.progress.asked
        return any((t + 1) // period != asked.get(period, 0) // period for period in self._periods)

    def _should_compute(self) -> bool:
        """Whether to compute the next iteration. The shards of a replica vote, since a forward pass needs them all."""
        pace = self._pace
        pace.fastest = self._times.fastest or pace.fastest
        if pace.is_starved and not self._has_warned:
            self._has_warned = True
            logger.warning(
                "rank %d needs %.3g s for a step and the fastest worker %.3g s. Such a step doesn't fit between two "
                "waits for an exchange, so the others wait for it: raise the period or the delay of the spec",
                self._connection.groups.rank, pace.step, pace.fastest,
            )  # fmt: skip
        return mean_over_replica(float(pace.should_compute()), self._attachment.checked.parameters) > 0.5

    def _skip(self) -> None:
        """Run the plan's part of a step, and the schedulers. Gradients of an earlier step are put aside meanwhile."""
        attachment = self._attachment
        parameters = attachment.checked.parameters.tensors
        gradients = [parameter.grad for parameter in parameters]
        for parameter in parameters:
            parameter.grad = None
        for number in range(len(attachment.checked.training.optimizers)):
            attachment.iteration.pre_step(number, None)
            attachment.iteration.post_step(number)
        for parameter, gradient in zip(parameters, gradients, strict=True):
            parameter.grad = gradient
        for scheduler in self._schedulers:
            scheduler.step()
        attachment.skipped_iterations += 1

    def _now(self) -> float:
        """Wait for the device, and return the time. Without the wait, only the launches of kernels would be timed."""
        device = self._attachment.checked.parameters.device
        if device.type == "cuda":
            torch.cuda.current_stream(device).synchronize()
        return time.perf_counter()


def _waited(connection: Connection) -> float:
    """The seconds for which the host has waited for other workers."""
    in_exchanges = connection.programs.engine.counters()["exposed_seconds"]
    return float(in_exchanges + connection.groups.traffic.exposed_seconds)


def _ends_round(connection: Connection) -> bool:
    """Whether the iteration that has started waits for an exchange that other workers start in the same iteration."""
    return any(
        operation.kind == OperationKind.FINISH
        and not operation.delayed
        and not group.program.transfers[operation.number].asynchronous
        for group in connection.programs.lockstep_groups
        for stage in group.path.stages.values()
        for operation in stage
    )
