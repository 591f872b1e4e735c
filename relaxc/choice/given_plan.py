"""Keeps the account of a run whose spec the user has given."""

from __future__ import annotations

import math
import weakref

from relaxc.choice.account import PlanPeriod
from relaxc.choice.model import WatchedModel
from relaxc.choice.observer import Observer
from relaxc.manifest import Manifest
from relaxc.planner.predict.programs import periods
from relaxc.training.worker.worker import Worker


class GivenPlanObserver(Observer[WatchedModel]):
    """Times the steps of one model, and chooses nothing."""

    def __init__(self, model: WatchedModel) -> None:
        super().__init__(model)
        self._worker: weakref.ref[Worker] | None = None

    def _add(self, model: WatchedModel) -> None:
        self.account.begin(PlanPeriod("no plan", is_torch=True))
        self._follow(model)

    def _after_exchange(self, models: list[WatchedModel], begins_step: bool) -> None:
        for model in models:
            self._follow(model)

    def _follow(self, model: WatchedModel) -> None:
        """Start the measurements anew if the model has a new worker."""
        worker = model.worker
        if worker is not None and (self._worker is None or self._worker() is not worker):
            scheduled = worker.scheduled
            self.watch.restart([worker], span_of(scheduled.manifest, scheduled.schedule.workers), warm_up=0)
            if self._worker is None:
                name = scheduled.manifest.spec.removesuffix(".relax")
                self.account.begin(PlanPeriod(name, "the user has given it", shards=model.shards_on_host), [worker])
            self._worker = weakref.ref(worker)


def span_of(manifest: Manifest, workers: int) -> int:
    """Return the steps within which a plan waits for all workers: a period, plus the staleness in whole periods.

    If a program has several periods, its shortest period is assumed to exchange the parameters.
    """
    period = max((min(periods(program, workers), default=1) for program in manifest.programs), default=1)
    return period * (1 + math.ceil(max(body.staleness for body in manifest.bodies) / period))
