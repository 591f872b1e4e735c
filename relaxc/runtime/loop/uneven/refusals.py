"""Refuses plans that can't be paced, and loops that would go wrong on a worker that skips an iteration."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from relaxc.errors import ExchangeError
from relaxc.manifest import GRAD, BodyPlan, Manifest
from relaxc.runtime.comm.user_calls import count_user_calls
from relaxc.runtime.loop.attachment import Attachment
from relaxc.runtime.loop.uneven.pace import PacedIteration
from relaxc.runtime.model.optimizer_groups import optimizer_settings


def check_plan(manifest: Manifest) -> None:
    """Raises ExchangeError (RX0750) if the plan needs the gradient of each iteration, or pacing would gain nothing."""
    for body in manifest.bodies:
        if reason := _refusal_reason(body):
            raise ExchangeError(
                "RX0750", f"`{body.statement}` can't be paced: it {reason}",
                "use a spec with local steps, such as `relax updates`; or give slow workers smaller batches, and "
                "multiply the loss by relaxed.share(samples)",
            )  # fmt: skip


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

    def __init__(self, attachment: Attachment, schedulers: Sequence[Any]) -> None:
        self._attachment, self._schedulers = attachment, schedulers
        self._optimizers = attachment.checked.training.optimizers
        self._steps, self._calls = attachment.iteration.steps, count_user_calls(attachment.options.group)
        self._positions = [getattr(scheduler, "last_epoch", None) for scheduler in schedulers]
        self._settings = optimizer_settings(self._optimizers) if self._needs_fixed_settings() else None

    def _needs_fixed_settings(self) -> bool:
        """Whether the body must leave the settings of the optimizers unchanged.

        A loop without a scheduler may compute the learning rate from `t`, unless a program reads the rate.
        """
        if self._schedulers:
            return False
        has_scheduler = any("initial_lr" in group for o in self._optimizers for group in o.param_groups)
        bodies = self._attachment.scheduled.manifest.bodies
        return has_scheduler or any(body.program is not None and body.program.settings for body in bodies)

    def check(self, iteration: PacedIteration) -> None:
        """Raises ExchangeError (RX0751) if a worker that skips the body would differ, or would block the others."""
        if (steps := self._attachment.iteration.steps - self._steps) != 1:
            raise ExchangeError(
                "RX0751", f"the body of a paced loop has made {steps} steps",
                "call optimizer.step() once in each pass, and accumulate micro-batches in an inner loop",
            )  # fmt: skip
        if iteration.is_common:
            return
        if count_user_calls(self._attachment.options.group) != self._calls:
            iteration.refuse_collective("a collective call of torch.distributed")
        if self._settings is not None and self._settings != optimizer_settings(self._optimizers):
            raise ExchangeError(
                "RX0751", "the optimizer's settings change in a paced loop, and would not on a worker that skips",
                "change them with a scheduler, and pass it: relaxed.paced(n, scheduler)",
            )  # fmt: skip
        if self._attachment.checked.training.scaler is None:  # after an overflow, a loop may omit scheduler.step()
            self._check_schedulers()

    def _check_schedulers(self) -> None:
        for scheduler, before in zip(self._schedulers, self._positions, strict=True):
            if before is not None and scheduler.last_epoch != before + 1:
                raise ExchangeError(
                    "RX0751", f"the body of a paced loop has stepped its scheduler {scheduler.last_epoch - before} "
                    "times, and a skipped iteration steps it once",
                    "call scheduler.step() after each optimizer.step()",
                )  # fmt: skip
