"""Follows the training loop of a script, with or without a plan: it counts exchanges and steps, and times the steps.

All processes must act at the same point of the loop. They may make different numbers of steps, since one process may
skip a step. But even DDP needs equal numbers of exchanges, so the exchanges are the common clock of the processes.
"""

from __future__ import annotations

import weakref
from abc import ABC, abstractmethod
from collections import Counter
from functools import cache
from typing import Any, Generic, TypeVar

import torch.distributed as dist
from torch._compile import _disable_dynamo
from torch.optim.optimizer import Optimizer, register_optimizer_step_post_hook

from relaxc.choice.account import Account, PlanPeriod
from relaxc.choice.memory import MemoryMeter
from relaxc.choice.model import ChosenModel, WatchedModel
from relaxc.choice.timer import StepTimer, mark_waits_of_steps
from relaxc.choice.times import SAMPLES, StepSample, typical_step
from relaxc.log import logger
from relaxc.training.worker.guard import cause_of_failure
from relaxc.training.worker.phase import Phase
from relaxc.training.worker.worker import Worker

Model = TypeVar("Model", bound=WatchedModel)

IDLE_STEPS = 8
"""A model no longer counts as trained when other models have made this many steps without it."""

NEVER = -2 * IDLE_STEPS
"""The last step of a model that no optimizer has updated yet. Such a model doesn't count as trained."""

_loops: weakref.WeakSet[StepFinder[Any]] = weakref.WeakSet()


class StepFinder(Generic[Model]):
    """Finds the beginning of each step of a loop that may train several models.

    A step is due when the model that came first is called again, after a step of its optimizer. But no plan can change
    between a forward pass and its backward pass. So while another trained model awaits its backward pass, the step
    begins only with a later pass. For example, a GAN's generator awaits it during the last pass of the critic.
    """

    def __init__(self) -> None:
        self.steps = 0
        self._last_steps: weakref.WeakKeyDictionary[Model, int] = weakref.WeakKeyDictionary()
        """The step in which each model was last updated, in the order in which the models were first called."""
        self._first: weakref.ref[Model] | None = None
        self._updated: weakref.WeakSet[Model] = weakref.WeakSet()
        """The models whose optimizers have stepped since their last pass."""
        self._updates = Counter[int]()
        """By the id of a model, its updates in the current step."""
        self._open_passes: weakref.WeakKeyDictionary[Model, int] = weakref.WeakKeyDictionary()
        """By model, the number of its last forward pass, as long as a backward pass may still follow. An update of the
        model ends this pass, and all passes that have begun later."""
        self._passes = 0
        self._is_step_due = False
        _loops.add(self)
        _watch_updates()

    @property
    def models(self) -> list[Model]:
        """The models that the loop trains now."""
        return [model for model, step in self._last_steps.items() if self.steps - step <= IDLE_STEPS]

    def add(self, model: Model) -> bool:
        """Follow a model from now on, and return whether it is new."""
        if is_new := model not in self._last_steps:
            self._last_steps[model] = NEVER
        return is_new

    def sharing_weights(self, model: Model) -> list[Model]:
        """Return the other models that have some parameters of this model."""
        return [other for other in self._last_steps if other is not model and other.shares_weights(model)]

    def remove(self, model: Model) -> None:
        del self._last_steps[model]
        if self._first is not None and self._first() is model:
            self._first = None

    def before_pass(self, model: Model) -> bool:
        """Note a training pass, and return whether it begins a step."""
        first = None if self._first is None else self._first()
        was_updated = model in self._updated
        self._updated.discard(model)
        self._updates[id(model)] += was_updated
        is_first = first is model or first is None or self._updates[id(model)] > IDLE_STEPS
        if self._first is None or (was_updated and is_first):
            self._first, self._is_step_due = weakref.ref(model), True
            self._updated.clear()
            self._updates.clear()
        self._open_passes.pop(model, None)
        if begins := self._is_step_due and not any(other in self._open_passes for other in self.models):
            self.steps += self._passes > 0
            self._is_step_due = False
        self._passes += 1
        self._open_passes[model] = self._passes
        return begins

    def after_update(self, optimizer: Optimizer) -> None:
        for model in self._last_steps:
            if model not in self._updated and model.is_updated_by(optimizer):
                own_pass = self._open_passes.get(model, self._passes + 1)
                for ended in [other for other, number in self._open_passes.items() if number >= own_pass]:
                    del self._open_passes[ended]
                self._updated.add(model)
                self._last_steps[model] = self.steps
                model.updates += 1
                model.progress.iterations += model.worker is None or bool(cause_of_failure(model.worker))


@cache
def _watch_updates() -> None:
    @_disable_dynamo  # A script may compile the step of its optimizer.
    def after_step(optimizer: Optimizer, *_: Any) -> None:
        for loop in _loops:
            loop.after_update(optimizer)

    register_optimizer_step_post_hook(after_step)


class Stopwatch:
    """Decides where each sample of the `StepTimer` ends, and enters the samples into the account."""

    def __init__(self, model: WatchedModel, account: Account) -> None:
        self.timer = StepTimer(model.device)
        self.memory = MemoryMeter(model.device)
        self.account = account
        self.exchanges = 0
        """The exchanges since the last restart."""
        self.steps = 0
        """The steps since the last restart."""
        self.keeps_first_samples = False
        """Within join() the loops may have different lengths, so only their first samples belong together."""
        self.stride = 1
        """The exchanges that a sample covers."""
        self._next_end = 0
        self._steps_in_sample = self._samples = 0
        self._workers: list[weakref.ref[Worker]] = []
        self._handles: list[Any] = []

    def restart(self, workers: list[Worker], stride: int, warm_up: int) -> None:
        """Forget all samples. A new sample covers `stride` exchanges, and the first `warm_up` exchanges don't count."""
        self.exchanges = self.steps = self._samples = 0
        self.stride, self._next_end = stride, warm_up
        self._workers = list(map(weakref.ref, workers))
        while self._handles:
            self._handles.pop().remove()
        self.timer.restart()
        self._handles = [handle for worker in workers for handle in mark_waits_of_steps(self.timer, worker)]

    def begin_step(self) -> None:
        self.memory.after_step()
        if self.exchanges >= self._next_end and not (self.keeps_first_samples and self._samples > SAMPLES):
            self._next_end = (self.exchanges // self.stride + 1) * self.stride
            self.timer.end_sample(max(self._steps_in_sample, 1), self.exchanges, self._alive_workers())
            self._steps_in_sample = 0
            self._samples += 1
            if self._samples % SAMPLES == 0:
                self.record()
        self.steps += 1
        self._steps_in_sample += 1

    def samples(self) -> list[StepSample]:
        return self.timer.samples()

    def record(self) -> None:
        """Enter the recent samples into the account."""
        if (times := typical_step(self.samples())) is not None:
            self.account.record(times, self._alive_workers())

    def _alive_workers(self) -> list[Worker]:
        return [worker for reference in self._workers if (worker := reference()) is not None]


class Observer(ABC, Generic[Model]):
    """Counts and times the steps of its models, and lets a subclass act after each exchange."""

    def __init__(self, model: Model) -> None:
        self.loop = StepFinder[Model]()
        self.account = Account(is_written=dist.get_rank() == 0)
        self.watch = Stopwatch(model, self.account)
        self.account.before_writing(self.watch.record)

    def before_pass(self, model: Model, has_closure: bool = False) -> None:
        """Called before each forward pass that records gradients, and before each step with a closure."""
        if (model.worker is not None and model.worker.phase is Phase.CONSENSUS) or not (has_closure or model.may_train):
            return
        is_new = self.add(model)
        begins_step = self.loop.before_pass(model)
        models = self.loop.models or [model]  # One process alone may have skipped its first step.
        has_exchanged = self._count_exchange(model, models, follows_update=begins_step and not is_new)
        if begins_step:
            self.watch.begin_step()
            self.account.count_step()
            for each in models:
                each.begin_step(self.watch.timer)
        if has_exchanged:
            self._after_exchange(models, begins_step)

    def catch_up(self, model: Model) -> None:
        """Called in the backward pass of a pass that has seemed to be an evaluation.

        One process alone may have stayed in eval() mode, and the other processes have then acted before this pass.
        """
        models = self.loop.models or [model]
        if self._count_exchange(model, models, follows_update=False):
            self._after_exchange(models, begins_step=False)

    def _count_exchange(self, model: Model, models: list[Model], follows_update: bool) -> bool:
        """Count the exchange since the last pass, and return whether there was one."""
        exchanged = {each for each in (model, *models) if each.has_exchanged}
        for each in exchanged:
            each.has_exchanged = False
        if has_exchanged := bool(exchanged) or follows_update:
            self.watch.exchanges += 1
            self.account.count_exchange(sum(each.torch_bytes for each in exchanged or models))
        return has_exchanged

    def add(self, model: Model) -> bool:
        """Observe a model from now on, and return whether it is new."""
        if is_new := self.loop.add(model):
            model.count_shards()
            model.begin_step(self.watch.timer)
            self._add(model)
        return is_new

    @abstractmethod
    def _add(self, model: Model) -> None:
        """Called before the first training pass of a model."""

    @abstractmethod
    def _after_exchange(self, models: list[Model], begins_step: bool) -> None:
        """Called before the first training pass after an exchange. All processes get the same sequence of calls."""


class Timekeeper(Observer[ChosenModel]):
    """Keeps the account of a model that no plan can train, and chooses nothing. `reason` says why no plan can."""

    def __init__(self, model: ChosenModel, reason: str) -> None:
        super().__init__(model)
        self._reason = reason

    def _add(self, model: ChosenModel) -> None:
        self.account.begin(PlanPeriod(model.name, self._reason, is_torch=True))
        if dist.get_rank() == 0:
            logger.info("the run stays with %s, since %s", model.name, self._reason)

    def _after_exchange(self, models: list[ChosenModel], begins_step: bool) -> None:
        pass
