"""Refuses a loop that would lose gradients because of a delay."""

from __future__ import annotations

import torch

from relaxc.errors import ExchangeError
from relaxc.runtime.attach_results import Connection, ScheduledPlan


class DelayedGradients:
    """Requires a step after each backward pass that exchanges gradients with a delay.

    The delay counts these passes, and each pass replaces `.grad` by the result of an earlier pass. With two passes for
    each step, the optimizer would get the gradients of only one of them.
    """

    def __init__(self, scheduled: ScheduledPlan, connection: Connection) -> None:
        gradients = [scheduled.manifest.bodies[body].gradient for body in scheduled.schedule.bodies]
        self._has_delay = any(gradient is not None and gradient.delay for gradient in gradients)
        self._sources = connection.sources
        self._unused: list[torch.Tensor] | None = None
        """The gradients of the last pass, until a step follows it."""

    def backward_done(self) -> None:
        """Raises ExchangeError (RX0615) if no step has followed the last pass, unless its gradients overflowed."""
        if self._unused is not None and all(gradient.isfinite().all() for gradient in self._unused):
            raise ExchangeError(
                "RX0615", "a second backward() before optimizer.step(): with the delay of this spec, the optimizer "
                "would get the gradients of only one of them",
                "choose a spec without a delay, such as quickstart; or put all micro-batches but the last, and each "
                "pass that no step of this model follows, into no_sync()",
            )  # fmt: skip
        if self._has_delay:
            self._unused = [gradient for source in self._sources if (gradient := source.grad) is not None]

    def forget(self) -> None:
        """Called when a step has used the gradients, or was rightly left out."""
        self._unused = None
