"""Times the steps of a training loop, and their waits for exchanges. The timer never waits for an accelerator."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import torch
from torch._compile import _disable_dynamo

from relaxc.choice.times import SAMPLES, StepSample
from relaxc.training.model.callbacks import NO_PASS, current_pass, queue, queue_last, unfrozen, weak_call
from relaxc.training.worker.worker import Worker

MOST_MARKS = 10_000
"""A sample has at most this many marks. It never ends in a loop without an optimizer, or in a long join()."""

Mark = Any
"""A point in time: the seconds of the host's clock, or an event on the stream of an accelerator."""


@dataclass
class _Marks:
    """The marks and the counts of a sample whose events the accelerator may not have reached yet."""

    start: Mark
    exchanges_before: int
    waits: list[Mark] = field(default_factory=list)
    """The beginning and the end of each wait, in turn."""
    passes: int = 0


class _EndedSample(NamedTuple):
    marks: _Marks
    end: Mark
    steps: int
    exchanges: int
    of_plans: tuple[float, float] | None
    """The growth of `_engine_seconds`, or None without a plan."""


class StepTimer:
    """Takes a `StepSample` from each call of `end_sample` to the next call.

    The host runs ahead of an accelerator, so its clock says little. The timer records events on the training stream
    instead, and reads them some steps later, when the accelerator has reached them.
    """

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._current: _Marks | None = None
        self._depth = 0
        self._counters = (0.0, 0.0)
        self._pending: deque[_EndedSample] = deque()
        self._samples: deque[StepSample] = deque(maxlen=SAMPLES)

    def restart(self) -> None:
        """Forget all samples. The next call of `end_sample` begins the first new sample."""
        self._current = None
        self._pending.clear()
        self._samples.clear()

    def end_sample(self, steps: int, exchanges: int, workers: Sequence[Worker]) -> None:
        """End a sample of `steps` steps, and begin the next one.

        `exchanges` counts the exchanges so far, and numbers the sample. `workers` run the attached plans.
        """
        now, counters = self._mark(), _engine_seconds(workers)
        if self._current is not None:
            grown = (counters[0] - self._counters[0], counters[1] - self._counters[1]) if workers else None
            self._pending.append(_EndedSample(self._current, now, steps, exchanges, grown))
        self._current, self._counters, self._depth = _Marks(now, exchanges), counters, 0

    def samples(self) -> list[StepSample]:
        """Return the recent samples whose times are known."""
        while self._pending and (self._device.type == "cpu" or self._pending[0].end.query()):
            self._samples.append(self._read(self._pending.popleft()))
        return list(self._samples)

    def _read(self, ended: _EndedSample) -> StepSample:
        marks = ended.marks
        waits = list(map(self._seconds, marks.waits[::2], marks.waits[1::2]))
        in_flight = 0.0
        if ended.of_plans is not None:  # The marks also enclose a plan's kernels. Its engines count only true waits.
            exposed, in_flight = ended.of_plans
            waits = [exposed if self._device.type == "cpu" else min(exposed, sum(waits))]
        return StepSample(
            number=ended.exchanges,
            steps=ended.steps,
            seconds=self._seconds(marks.start, ended.end),
            waits=waits,
            in_flight=in_flight,
            passes=marks.passes,
            exchanges=ended.exchanges - marks.exchanges_before,
        )

    def count_pass(self) -> None:
        if self._current is not None:
            self._current.passes += 1

    @_disable_dynamo
    def begin_wait(self, *_: Any) -> None:
        """Mark the beginning of a wait. The waits of several models may overlap, and then count once."""
        if self._current is not None and len(self._current.waits) < MOST_MARKS:
            self._depth += 1
            if self._depth == 1:
                self._current.waits.append(self._mark())

    @_disable_dynamo
    def end_wait(self, *_: Any) -> None:
        if self._current is not None and self._depth:
            self._depth -= 1
            if not self._depth:
                self._current.waits.append(self._mark())

    def _mark(self) -> Mark:
        if self._device.type == "cpu":
            return time.perf_counter()
        module = torch.get_device_module(self._device)
        event = module.Event(enable_timing=True)
        event.record(module.current_stream(self._device))
        return event

    def _seconds(self, start: Mark, end: Mark) -> float:
        return float(end - start if self._device.type == "cpu" else start.elapsed_time(end) / 1000)


def _engine_seconds(workers: Sequence[Worker]) -> tuple[float, float]:
    """Return the seconds that the host has waited for the plans so far, and the seconds of exchanges in flight."""
    connections = [worker.connection for worker in workers]
    counters = [engine.counters() for each in connections for engine in (each.gradient_engine, each.programs.engine)]
    return sum(each["exposed_seconds"] for each in counters), sum(each["exchange_seconds"] for each in counters)


class BackwardWaits:
    """Marks the wait at the end of each backward pass of one model. DDP's reducer and a plan both wait there.

    DDP's reducer queues its wait as a callback when the last gradient is ready, and a plan when the first one is. A
    hook on this gradient runs earlier, and so can queue a callback before the wait, and one after it. At first all
    parameters have a hook, to find this gradient.
    """

    def __init__(self, timer: StepTimer, parameters: Sequence[torch.nn.Parameter], on_pass: Callable[[], None]) -> None:
        """`on_pass` is called in each backward pass."""
        self._timer = timer
        self._parameters = parameters
        self._on_pass = on_pass
        self._handles: dict[int, Any] = {}
        self._needed: int | None = None
        """The id of the parameter whose hook must stay."""
        self._has_plan = False
        self._task = NO_PASS
        self.order: dict[int, None] = {}
        """The ids of the parameters, in the order in which they have got their first gradients."""

    def begin_step(self, has_plan: bool) -> None:
        """Keep only the needed hook. If no hook has run in the last step, hook all parameters again."""
        if self._needed is None or has_plan != self._has_plan:
            with unfrozen(self._parameters):
                hook = weak_call(self._on_gradient)
                missing = [p for p in self._parameters if id(p) not in self._handles]
                self._handles |= {id(p): p.register_post_accumulate_grad_hook(hook) for p in missing}  # type: ignore[no-untyped-call]
        elif len(self._handles) > 1:
            for other in self._handles.keys() - {self._needed}:
                self._handles.pop(other).remove()
        self._needed, self._has_plan = None, has_plan

    def remove(self) -> None:
        while self._handles:
            self._handles.popitem()[1].remove()

    @_disable_dynamo
    def _on_gradient(self, parameter: torch.Tensor) -> None:
        self.order[id(parameter)] = None
        if self._needed is None or not self._has_plan:
            self._needed = id(parameter)
        task = current_pass()
        if task not in (self._task, NO_PASS):
            self._task = task
            self._timer.count_pass()
            self._on_pass()
            queue(self._timer.begin_wait)
            queue_last(self._timer.end_wait)


def mark_waits_of_steps(timer: StepTimer, worker: Worker) -> list[Any]:
    """Mark the wait of a plan with a delay or local steps, which follows the optimizer's update. Return the handles."""
    handles = []
    for optimizer in worker.training.optimizers if worker.programs else ():
        handles.append(optimizer.register_step_post_hook(weak_call(timer.begin_wait)))
        optimizer._optimizer_step_post_hooks.move_to_end(handles[-1].id, last=False)  # type: ignore[attr-defined]  # noqa: SLF001
        handles.append(optimizer.register_step_post_hook(weak_call(timer.end_wait)))
    return handles
