"""Decides whether the log calls a synchronized backward pass a step or a micro-batch.

In the log, a *step* is an optimizer step. The autotuner and the run summary count *synchronized* backward passes: those
outside of no_sync(). If a step has several of them, the log calls them micro-batches.
"""

from functools import cache

from torch.optim.optimizer import register_optimizer_step_post_hook

from relaxc.base.torch_compat.objects import never_compiled

STEP, MICRO_BATCH = "step", "micro-batch"
PLURALS = {STEP: "steps", MICRO_BATCH: "micro-batches"}
ACCUMULATION_RATIO = 1.5
"""The fewest passes per optimizer step that count as accumulation. A run with a few skipped steps stays below it."""


def unit_of(passes: int, optimizer_steps: int) -> str:
    """Return the log's word for one of `passes` synchronized backward passes."""
    return MICRO_BATCH if passes >= ACCUMULATION_RATIO * max(optimizer_steps, 1) else STEP


class PassCounter:
    """Counts synchronized backward passes, and how many were followed by an optimizer step."""

    def __init__(self) -> None:
        self._calls = _step_calls()
        self.passes = self._steps_before_last_pass = self._calls_at_last_pass = 0

    def count_pass(self) -> None:
        self._steps_before_last_pass, self._calls_at_last_pass = self.optimizer_steps, self._calls.count
        self.passes += 1

    @property
    def optimizer_steps(self) -> int:
        """The optimizer steps so far. Several optimizers that step after the same pass count once."""
        has_stepped = self.passes > 0 and self._calls.count > self._calls_at_last_pass
        return self._steps_before_last_pass + has_stepped

    @property
    def unit(self) -> str:
        """The log's word for a pass. Lines are logged before `optimizer.step()`, so the pending step counts too."""
        return unit_of(self.passes, self._steps_before_last_pass + 1)


class _StepCalls:
    """Counts the calls of `step()` of all optimizers in this process."""

    def __init__(self) -> None:
        self.count = 0
        register_optimizer_step_post_hook(self._after_step)

    @never_compiled  # A script may compile the step of its optimizer.
    def _after_step(self, *_: object) -> None:
        self.count += 1


@cache
def _step_calls() -> _StepCalls:
    return _StepCalls()
