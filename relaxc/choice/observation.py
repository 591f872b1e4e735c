"""Observes a training loop for chooser.py: the waits of its steps, its spare memory, and the plans that suit it."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable
from enum import StrEnum
from typing import Any

import torch
from torch._compile import _disable_dynamo
from torch.optim import Optimizer

from relaxc.training.comm.collectives import count_user_calls
from relaxc.training.model.callbacks import weak_call
from relaxc.training.runner.misuse import WATCHED_ITERATIONS, MasterWeights
from relaxc.training.runner.writes import take_sample
from relaxc.training.setup import memory_check
from relaxc.training.worker.hooks import Step
from relaxc.training.worker.worker import Worker

SAMPLES = 8
"""The number of recent samples that a decision is based on. A sample has the times of one span (chooser.py)."""
STEPS_FOR_HABITS = 2
"""`HabitFinder` needs this many steps of each optimizer to find a `ScriptHabit`."""


class StepTimer:
    """Splits the time of the steps of one plan into computing and waiting for the plan's exchanges.

    The CPU runs ahead of an accelerator, so a wait of the CPU may be a wait for the accelerator's own computation.
    Events therefore measure how long the accelerator pauses at the end of backward() and after an optimizer's step.
    """

    def __init__(self, worker: Worker) -> None:
        connection, checked = worker.runner.connection, worker.runner.checked
        self._engines = connection.gradient_engine, connection.programs.engine
        self._device = checked.parameters.device
        self._last: tuple[int, float, float] | None = None
        self._samples: deque[tuple[int, float, float, list[Any]]] = deque(maxlen=SAMPLES)
        """For each sample: its steps, its seconds, the seconds that the CPU has waited, and its events."""
        self._events: list[Any] = []
        """The beginning and the end of each pause of the accelerator, in turn."""
        self._gradient_hooks: dict[int, Any] = {}
        self._step_hooks: list[Any] = []
        if self._device.type == "cpu":
            return
        on_gradient = weak_call(self._on_first_gradient)
        record = weak_call(self._record_event)
        for parameter in (p for p in checked.parameters.tensors if p.requires_grad):
            self._gradient_hooks[id(parameter)] = parameter.register_post_accumulate_grad_hook(on_gradient)  # type: ignore[no-untyped-call]
        if not connection.programs:
            return
        for optimizer in checked.training.optimizers:
            self._step_hooks += [optimizer.register_step_post_hook(record) for _ in range(2)]
            # One hook moves to the front, so that the plan's hook runs between the two events.
            optimizer._optimizer_step_post_hooks.move_to_end(self._step_hooks[-1].id, last=False)  # type: ignore[attr-defined]  # noqa: SLF001

    def remove(self) -> None:
        for handle in (*self._gradient_hooks.values(), *self._step_hooks):
            handle.remove()

    def end_sample(self, steps: int) -> None:
        """End a sample and begin the next one. The plan has made `steps` steps."""
        clock = time.perf_counter()
        waited = sum(engine.counters()["exposed_seconds"] for engine in self._engines)
        if self._last is not None:
            self._samples.append((steps - self._last[0], clock - self._last[1], waited - self._last[2], self._events))
        self._last = (steps, clock, waited)
        self._events = []

    def samples(self) -> list[tuple[float, float]]:
        """Return the seconds of computing and of waiting in an average step of each recent sample."""
        found = []
        for steps, seconds, cpu_waited, events in self._samples:
            waited = cpu_waited if self._device.type == "cpu" else min(cpu_waited, _seconds_of_pauses(events))
            found.append(((seconds - waited) / steps, waited / steps))
        return found

    def _on_first_gradient(self, parameter: torch.Tensor) -> None:
        """Record events before and after the reducer waits. Only the parameter with the first gradient keeps a hook."""
        for other in self._gradient_hooks.keys() - {id(parameter)}:
            self._gradient_hooks.pop(other).remove()
        queue = torch.autograd.Variable._execution_engine.queue_callback  # noqa: SLF001 - there is no public name
        queue(self._record_event)
        queue(lambda: queue(self._record_event))  # A callback's own callback runs last, and so after the reducer's.

    @_disable_dynamo
    def _record_event(self, *_: Any) -> None:
        module = torch.get_device_module(self._device)
        self._events.append(module.Event(enable_timing=True))
        self._events[-1].record(module.current_stream(self._device))


def _seconds_of_pauses(events: list[Any]) -> float:
    if events:
        events[-1].synchronize()
    return float(sum(start.elapsed_time(end) for start, end in zip(events[::2], events[1::2], strict=False))) / 1000


class MemoryMeter:
    """Measures the memory that stays free at the peak of a step.

    Scripts call `torch.cuda.reset_peak_memory_stats()` when they log, after which torch's peak lacks the activations.
    So the peak is read at the end of each step, and the highest value counts.
    """

    def __init__(self, worker: Worker) -> None:
        self._device = worker.runner.checked.device
        self._processes = len(worker.runner.scheduled.hosts.local)
        self._peak = 0
        optimizers = worker.training.optimizers if self._device.type == "cuda" else ()
        self._handles = [optimizer.register_step_post_hook(weak_call(self._read_peak)) for optimizer in optimizers]

    def remove(self) -> None:
        while self._handles:
            self._handles.pop().remove()

    def spare_bytes(self) -> int | None:
        """Return the bytes that this process can take in addition, or None if they are unknown."""
        if self._device.type != "cuda":
            available = memory_check.available_bytes()
            return None if available is None else available // self._processes
        self._read_peak()
        free, _ = torch.cuda.mem_get_info(self._device)
        return free + torch.cuda.memory_reserved(self._device) - self._peak

    @_disable_dynamo
    def _read_peak(self, *_: Any) -> None:
        stats = torch.cuda.memory_stats_as_nested_dict(self._device)  # max_memory_allocated() also flattens and sorts
        self._peak = max(self._peak, stats["allocated_bytes"]["all"]["peak"])


class ScriptHabit(StrEnum):
    """A behaviour of a script that works with DDP, but not with a plan that has a program: a delay or local steps."""

    COMMUNICATES = "the optimizer makes collective calls"
    MASTER_WEIGHTS = "the optimizer keeps a copy of the weights"
    SEVERAL_CLOSURES = "the optimizer calls its closure several times in a step"
    CHANGES_WEIGHTS = "the script changes the weights between a forward pass and its step"
    HALF_WEIGHTS = "the weights are in float16 under a GradScaler"
    COMPILED = "module.compile() has compiled the model with its hooks"


class HabitFinder:
    """Looks for a `ScriptHabit` in the first steps of a plan without a program. A program has its own checks."""

    def __init__(self, worker: Worker) -> None:
        self._worker = worker
        self._seen: set[ScriptHabit] = set()
        self._fingerprint: tuple[list[int], torch.Tensor] | None = None
        self._calls = self._closures = self._steps = 0
        self._group = worker.options.group
        optimizers = () if worker.runner.connection.programs else worker.training.optimizers
        self._handles = [o.register_step_pre_hook(weak_call(self._pre_step)) for o in optimizers]
        self._handles += [o.register_step_post_hook(weak_call(self._post_step)) for o in optimizers]

    def remove(self) -> None:
        while self._handles:
            self._handles.pop().remove()

    def begin_step(self) -> None:
        if self._worker.runner.steps >= WATCHED_ITERATIONS and self.has_seen_enough_steps:
            self.remove()
        elif self._handles:
            self._fingerprint = self._take_fingerprint()

    @property
    def has_seen_enough_steps(self) -> bool:
        """Whether the optimizers have stepped often enough. A GradScaler usually skips the first steps of a run."""
        return not self._handles or self._steps >= STEPS_FOR_HABITS * len(self._worker.training.optimizers)

    @property
    def habit(self) -> ScriptHabit | None:
        worker = self._worker
        training = self._worker.training
        if worker.runner.connection.programs:
            return None
        if training.scaler is not None and any(
            p.dtype == torch.float16 for p in worker.runner.checked.parameters.tensors
        ):
            return ScriptHabit.HALF_WEIGHTS
        if getattr(training.model, "_compiled_call_impl", None) is not None:
            return ScriptHabit.COMPILED
        for optimizer in training.optimizers:
            sources = [source for source in worker.runner.connection.sources if source.parameter in optimizer.state]
            if sources and MasterWeights(optimizer, max(sources, key=lambda source: source.local.numel())).copies():
                return ScriptHabit.MASTER_WEIGHTS
        return next((habit for habit in ScriptHabit if habit in self._seen), None)

    def _take_fingerprint(self) -> tuple[list[int], torch.Tensor]:
        """Return the weights' version counters, and some elements, since the counters miss changes through `.data`."""
        versions = [weight._version for weight in self._worker.runner.checked.parameters.local]  # noqa: SLF001
        return versions, take_sample(self._worker.runner.checked.parameters.local)

    @_disable_dynamo
    def _pre_step(self, _optimizer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Step | None:
        versions, sample = self._take_fingerprint()
        if (old := self._fingerprint) is not None and (versions != old[0] or not torch.equal(sample, old[1])):
            self._seen.add(ScriptHabit.CHANGES_WEIGHTS)
        self._calls = count_user_calls(self._group)
        self._closures = 0
        closure: Callable[[], Any] | None = args[1] if len(args) > 1 else kwargs.get("closure")
        if closure is None:
            return None

        def counted() -> Any:
            loss = closure()
            self._calls = count_user_calls(self._group)  # not the closure's calls
            self._closures += 1
            return loss

        return (args[0], counted, *args[2:]), {key: value for key, value in kwargs.items() if key != "closure"}

    @_disable_dynamo
    def _post_step(self, *_: Any) -> None:
        self._fingerprint = None
        self._steps += 1
        if count_user_calls(self._group) > self._calls:
            self._seen.add(ScriptHabit.COMMUNICATES)
        if self._closures > 1:
            self._seen.add(ScriptHabit.SEVERAL_CLOSURES)
