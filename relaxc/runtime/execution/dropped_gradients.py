"""Warns of gradients that were exchanged and then dropped, as the loop of a GAN does with those of the discriminator.

The plan remembers such gradients: their compression error is added to a later message, and delayed ones arrive later.
"""

from __future__ import annotations

import warnings

import torch

from relaxc.runtime.context import AttachContext


class DroppedGradients:
    """Watches the gradient of one parameter, on behalf of all that an optimizer updates.

    `source` is None if the plan remembers no gradients of this optimizer.
    """

    def __init__(self, context: AttachContext, number: int) -> None:
        gradients = [context.manifest.bodies[body].gradient for body in context.schedule.bodies]
        numbers = [group.optimizer for group in context.program_schedule.groups]
        watched = [
            p for p, gradient in zip(context.parameters.parameters, gradients, strict=True)
            if gradient is not None and gradient.is_remembered and numbers[p.number] == number
        ]  # fmt: skip
        self._name = watched[-1].name if watched else ""
        self.source = context.sources[watched[-1].number] if watched else None
        self._engine, self._scaler = context.gradients.engine, context.scaler
        self._exchanged, self._scale = False, 1.0
        """Whether the gradient was exchanged since the last step, and with which loss scale."""

    def pre_accumulate(self, _gradient: torch.Tensor) -> None:
        """Before autograd adds a gradient to that of the parameter. Warn once if the last one was dropped."""
        if self.source is None or not self._exchanged:
            return
        gradient = self.source.grad
        dropped = gradient is None or not bool(gradient.any())
        if dropped and (self._scaler is None or self._scaler.get_scale() >= self._scale):
            warnings.warn(
                f"gradients were exchanged and then dropped without optimizer.step(), such as that of {self._name}, "
                "but the plan adds their compression errors or delayed results to later ones: put a backward() that no "
                "step follows into `with relaxed.no_sync():`; if you replaced the optimizer, detach and attach again",
                stacklevel=6,  # the line that calls backward()
            )
            self.source = None

    def backward_done(self) -> None:
        if self.source is not None:
            self._exchanged, self._scale = self.source.grad is not None, self._engine.scale

    def pre_step(self) -> None:
        self._exchanged = False
