"""Keeps the account of a model whose plan the run doesn't choose: it has a named spec, or no plan can train it."""

from __future__ import annotations

import math
import weakref
from typing import Any

import torch
import torch.distributed as dist

from relaxc.adapters.internals.callbacks import is_capturing, weak_call
from relaxc.adapters.internals.objects import prepend_step_post_hook
from relaxc.choice.account import Account, PlanPeriod
from relaxc.choice.timer import StepTimer
from relaxc.choice.times import SAMPLES
from relaxc.manifest import Manifest
from relaxc.planner.predict.programs import periods
from relaxc.training.worker.worker import Worker


class Observer:
    """Times an adapter's exchanges, and counts each as a step. Without a plan, an exchange would send `torch_bytes`."""

    def __init__(self, period: PlanPeriod, device: torch.device, torch_bytes: float) -> None:
        self.timer = StepTimer(device)
        self.account = Account(self.timer, is_written=dist.get_rank() == 0)
        self.account.begin(period)
        self._torch_bytes = torch_bytes
        self._workers = weakref.WeakSet[Worker]()
        self._steps, self._span = 0, 1

    def follow(self, worker: Worker) -> None:
        """Time the steps of a named spec from now on. A spec gets a new worker whenever it restarts."""
        self.account.record()
        self.timer.restart()
        self._workers = weakref.WeakSet([worker])
        self.account.count_bytes_of([worker])
        self._steps, self._span = 0, span_of(worker.scheduled.manifest, worker.scheduled.schedule.workers)
        for optimizer in worker.training.optimizers if worker.programs else ():
            for handle in self._mark_waits(optimizer):
                worker.on_close.callback(handle.remove)

    def _mark_waits(self, optimizer: Any) -> list[Any]:
        """Mark the wait of a plan with a delay or local steps, which follows the optimizer's update."""
        begin = prepend_step_post_hook(optimizer, weak_call(self.timer.begin_wait))  # before the plan's hook
        return [begin, optimizer.register_step_post_hook(weak_call(self.timer.end_wait))]

    def begin_exchange(self) -> None:
        pass

    def before_wait(self) -> None:
        self.timer.begin_wait()

    def after_exchange(self) -> None:
        if is_capturing():
            return
        self.timer.end_wait()
        self.account.count_step(self._torch_bytes)
        if self._steps % self._span == 0:
            self.timer.end_sample(self._steps, self._span, list(self._workers))
            self.timer.begin_sample(list(self._workers))
            self.account.record_bytes()
        if self._steps % (SAMPLES * self._span) == 0:
            self.account.record()
        self._steps += 1


def span_of(manifest: Manifest, workers: int) -> int:
    """Return the steps within which a plan waits for all workers: a period, plus the staleness in whole periods.

    If a program has several periods, its shortest period is assumed to exchange the parameters.
    """
    period = max((min(periods(program, workers), default=1) for program in manifest.programs), default=1)
    return period * (1 + math.ceil(manifest.longest_delay / period))
