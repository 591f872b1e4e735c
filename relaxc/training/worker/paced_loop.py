"""Serves workers of different speeds: `AttachedPlan.paced` skips iterations, and `share` weighs unequal batches.

In a paced loop, slow workers skip forward and backward, while `t` is the same on all workers. A skipped iteration has
all events of the plan, but no gradient and no update, like a step that a GradScaler skips. So messages, random numbers,
checkpoints and changes of the members don't depend on the pace.
"""

from __future__ import annotations

import math
import time
from collections.abc import Iterator, Sequence
from typing import Any

import torch

from relaxc.errors import ExchangeError
from relaxc.kinds import OperationKind
from relaxc.log import logger
from relaxc.manifest import GRAD, BodyPlan, Manifest
from relaxc.training.attach_results import Connection
from relaxc.training.comm.collectives import count_user_calls
from relaxc.training.model.parameters import mean_over_replica
from relaxc.training.model.training_objects import optimizer_settings
from relaxc.training.remedies import ONE_WORKER_PER_HOST, WORKER_PER_PROCESS
from relaxc.training.worker.model_calls import start_without_forward
from relaxc.training.worker.pace import Pace, PacedIteration, StepTimes
from relaxc.training.worker.worker import Worker


def check_plan(manifest: Manifest) -> None:
    """Raises ExchangeError (RX0750) if the plan needs the gradient of each iteration, or pacing would gain nothing."""
    for body in manifest.bodies:
        if reason := _refusal_reason(body):
            raise ExchangeError(
                "RX0750",
                f"`{body.statement}` can't be paced: it {reason}",
                "use a spec with local steps, such as `relax updates`; or give slow workers smaller batches, and "
                "multiply the loss by relaxed.share(samples)",
            )


def _refusal_reason(body: BodyPlan) -> str | None:
    program = body.program
    if program is None or body.gradient is not None:
        return "exchanges gradients in each iteration"
    if any(GRAD in kernel.operands for fused in program.fused_kernels for kernel in fused.kernels):
        return "uses `grad`, and a skipped iteration has no gradient"
    if all(map(program.starts_exchange, program.paths)):
        return "exchanges in each iteration, so all workers wait for each step of a slow one"
    return None


class BodyChecks:
    """Compares the state before and after one run of the body of a paced loop."""

    def __init__(self, worker: Worker, schedulers: Sequence[Any]) -> None:
        self._worker = worker
        self._schedulers = schedulers
        self._optimizers = worker.training.optimizers
        self._steps = worker.runner.steps
        self._calls = count_user_calls(worker.options.group)
        self._positions = [getattr(scheduler, "last_epoch", None) for scheduler in schedulers]
        self._settings = optimizer_settings(self._optimizers) if self._needs_fixed_settings() else None

    def _needs_fixed_settings(self) -> bool:
        """Whether the body must leave the settings of the optimizers unchanged.

        A loop without a scheduler may compute the learning rate from `t`, unless a program reads the rate.
        """
        if self._schedulers:
            return False
        has_scheduler = any("initial_lr" in group for o in self._optimizers for group in o.param_groups)
        bodies = self._worker.runner.scheduled.manifest.bodies
        return has_scheduler or any(body.program is not None and body.program.settings for body in bodies)

    def check(self, iteration: PacedIteration) -> None:
        """Raises ExchangeError (RX0751) if a worker that skips the body would differ, or would block the others."""
        if (steps := self._worker.runner.steps - self._steps) != 1:
            raise ExchangeError(
                "RX0751",
                f"the body of a paced loop has made {steps} steps",
                "call optimizer.step() once in each pass, and accumulate micro-batches in an inner loop",
            )
        if iteration.is_common:
            return
        if count_user_calls(self._worker.options.group) != self._calls:
            iteration.refuse_collective("a collective call of torch.distributed")
        if self._settings is not None and self._settings != optimizer_settings(self._optimizers):
            raise ExchangeError(
                "RX0751",
                "the optimizer's settings change in a paced loop, and would not on a worker that skips",
                "change them with a scheduler, and pass it: relaxed.paced(n, scheduler)",
            )
        if self._worker.training.scaler is None:  # after an overflow, a loop may omit scheduler.step()
            self._check_schedulers()

    def _check_schedulers(self) -> None:
        for scheduler, before in zip(self._schedulers, self._positions, strict=True):
            if before is not None and scheduler.last_epoch != before + 1:
                raise ExchangeError(
                    "RX0751",
                    f"the body of a paced loop has stepped its scheduler {scheduler.last_epoch - before} "
                    "times, and a skipped iteration steps it once",
                    "call scheduler.step() after each optimizer.step()",
                )


class PacedLoop:
    """Runs one call of `paced()`. Raises ExchangeError (RX0750) if the plan can't be paced."""

    def __init__(self, worker: Worker, schedulers: Sequence[Any]) -> None:
        check_plan(worker.runner.scheduled.manifest)
        if worker.runner.scheduled.worker_hosts is not None:
            raise ExchangeError("RX0750", f"paced(), while {ONE_WORKER_PER_HOST}", WORKER_PER_PROCESS)
        self._worker = worker
        self._schedulers = schedulers
        self._pace = Pace()
        self._periods: set[int] = set()
        self._connection = worker.runner.connection
        self._waited = _waited(self._connection)
        """The seconds of all waits until the end of the last iteration."""
        self._has_warned = False

    def iterations(self, end: int) -> Iterator[int]:
        """Run the iterations of the run before `end`. Yield each iteration that this worker computes."""
        worker = self._worker
        progress = self._worker.progress
        is_first = True
        self._times = StepTimes(self._connection.groups)
        try:
            while progress.iterations < end:
                start_without_forward(worker)  # a change of the members may also change the iteration
                self._follow_view()
                if progress.iterations < end:
                    yield from self._iteration(PacedIteration(progress.iterations, self._periods, is_first))
                    is_first = False
        finally:
            worker.paced = None
            self._times.poller.stop()

    def _follow_view(self) -> None:
        """Switch to the new connection after a change of the members."""
        if self._connection is not self._worker.runner.connection:
            self._times.poller.stop(0)
            self._connection = self._worker.runner.connection
            self._times = StepTimes(self._connection.groups)
            self._waited = _waited(self._connection)
            self._pace.restart()

    def _iteration(self, paced: PacedIteration) -> Iterator[int]:
        connection, pace = self._connection, self._pace
        computes = paced.is_first or self._ends_period(paced.t) or self._should_compute()
        ends_round = not connection.failures.is_void and _ends_round(connection)
        self._worker.paced = paced
        started = self._now()
        waited_before = _waited(connection)
        if computes:
            checks = BodyChecks(self._worker, self._schedulers)
            yield paced.t
            self._worker.finish_skipped_step()
            if not connection.failures.is_void:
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
        self._times.own = pace.step
        self._waited = waited

    def _ends_period(self, t: int) -> bool:
        """Whether `AttachedPlan.every` will return True after iteration t."""
        asked = self._worker.progress.asked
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
                self._connection.groups.rank,
                pace.step,
                pace.fastest,
            )
        return mean_over_replica(float(pace.should_compute()), self._worker.runner.checked.parameters) > 0.5

    def _skip(self) -> None:
        """Run the plan's part of a step, and the schedulers. Gradients of an earlier step are put aside meanwhile."""
        worker = self._worker
        parameters = worker.runner.checked.parameters.tensors
        gradients = [parameter.grad for parameter in parameters]
        for parameter in parameters:
            parameter.grad = None
        for number in range(len(worker.training.optimizers)):
            worker.before_step(number, None)
            worker.after_step(number)
        for parameter, gradient in zip(parameters, gradients, strict=True):
            parameter.grad = gradient
        for scheduler in self._schedulers:
            scheduler.step()
        worker.metrics.skipped_iterations += 1

    def _now(self) -> float:
        """Wait for the device, and return the time. Without the wait, only the launches of kernels would be timed."""
        device = self._worker.runner.checked.parameters.device
        if device.type == "cuda":
            torch.cuda.current_stream(device).synchronize()
        return time.perf_counter()


def _waited(connection: Connection) -> float:
    """Return the seconds for which the host has waited for other workers."""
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


def share_of(samples: float, worker: Worker) -> float:
    """Return `samples` divided by its mean over all ranks. Collective."""
    if not 0 <= samples < math.inf:
        raise ExchangeError("RX0752", f"share() of {samples:g} samples", "give the size of this worker's batch")
    if worker.runner.scheduled.manifest.exchanges_seldom:
        raise ExchangeError(
            "RX0752",
            "share() weighs a mean of gradients, and with this plan each worker steps with its own gradients",
            "give all workers the same batch size, and let slow workers skip iterations with relaxed.paced()",
        )
    if worker.runner.join:
        raise ExchangeError(
            "RX0752",
            "share() within join(): workers that have run out of batches can't take part",
            "leave out join(), and let such a worker train on any batch with share(0)",
        )
    worker.between_steps()
    replica_mean = mean_over_replica(samples, worker.runner.checked.parameters)
    groups, failures = worker.runner.connection.groups, worker.runner.connection.failures
    if not failures.is_void:
        with worker.runner.collective("share()"):
            counts = groups.gather_tensors(torch.tensor([replica_mean], dtype=torch.float64, device="cpu"))
            total = float(torch.cat(counts).sum())
            return samples * groups.workers / total if total else 0.0
    return 1.0  # the iteration is left out
