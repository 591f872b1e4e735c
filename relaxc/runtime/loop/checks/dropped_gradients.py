"""Warns of gradients that were exchanged and then dropped, as the loop of a GAN does with the discriminator's
gradients.

Dropped gradients still affect later steps, through error feedback or a delay.
"""

from __future__ import annotations

from typing import Any

import torch

from relaxc.log import advise
from relaxc.runtime.attach_results import Connection, ScheduledPlan


class DroppedGradients:
    """Checks the gradient of one parameter, as a sample of an optimizer's parameters.

    `source` is None if no gradient of this optimizer has error feedback or a delay.
    """

    def __init__(self, scheduled: ScheduledPlan, connection: Connection, scaler: Any, optimizer_index: int) -> None:
        gradients = [scheduled.manifest.bodies[body].gradient for body in scheduled.schedule.bodies]
        optimizer_of = [group.optimizer for group in scheduled.optimizer_groups]
        watched = [
            p for p, gradient in zip(scheduled.parameters.parameters, gradients, strict=True)
            if gradient is not None and gradient.is_remembered and optimizer_of[p.number] == optimizer_index
        ]  # fmt: skip
        self._name, self._number = (watched[-1].name, watched[-1].number) if watched else ("", -1)
        self.source = connection.sources[watched[-1].number] if watched else None
        self._reducer, self._scaler = connection.reducer, scaler
        self._exchanged, self._scale = False, 1.0
        """Whether the gradient was exchanged since the last step, and with which loss scale."""

    def pre_accumulate(self, _gradient: torch.Tensor) -> None:
        """Warn once if the previous gradient was dropped. Called before autograd accumulates a gradient."""
        if self.source is None or not self._exchanged:
            return
        gradient = self.source.grad
        is_late = self._number in self._reducer.pending_parameters()  # the plan itself has set the gradient to zero
        dropped = gradient is None or not (is_late or bool(gradient.any()))
        # A lower scale means that the scaler has skipped the step.
        if dropped and (self._scaler is None or self._scaler.get_scale() >= self._scale):
            advise(
                f"gradients were exchanged and then dropped without optimizer.step(), for example for {self._name}. "
                "Error feedback or a delay still adds them to later gradients. Put a backward() that no step follows "
                "into `with relaxed.no_sync():`. If you replaced the optimizer, detach and attach again."
            )
            self.source = None

    def backward_done(self) -> None:
        if self.source is not None:
            self._exchanged, self._scale = self.source.grad is not None, self._reducer.scale

    def forget(self) -> None:
        """Called before and after a step, which uses the exchanged gradients."""
        self._exchanged = False
