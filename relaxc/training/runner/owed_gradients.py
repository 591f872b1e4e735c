"""Applies the gradients that an earlier plan has not applied, if the present plan has no residual to take them."""

from __future__ import annotations

import torch

from relaxc.training.attach_results import Connection, ScheduledPlan
from relaxc.training.state.state import UNSENT_GRADIENT, State


class OwedGradients:
    """Adds the unsent gradients of a state to the next gradients. Both dictionaries have the parameters' numbers."""

    def __init__(self, state: State | None, scheduled: ScheduledPlan, connection: Connection) -> None:
        self._parameters = scheduled.parameters.parameters
        self._sources = connection.sources
        self._reducer = connection.reducer
        unsent = {} if state is None else state.below(UNSENT_GRADIENT)
        self.gradients: dict[int, torch.Tensor] = {
            p.number: unsent[p.name] for p in self._parameters if p.name in unsent
        }
        self.added: dict[int, torch.Tensor] = {}
        """The gradients that were added to `.grad`, until a step has used them."""

    def remaining(self) -> dict[str, torch.Tensor]:
        """Return the gradients that no step has used, by their keys in a state."""
        owed = self.gradients | self.added
        return {UNSENT_GRADIENT + self._parameters[number].name: gradient for number, gradient in owed.items()}

    @torch.no_grad()
    def add_to_gradients(self) -> None:
        """Add the owed gradients at the end of a backward pass, so that the script's clipping applies to them."""
        for number in list(self.gradients):
            source = self._sources[number]
            if (gradient := source.grad) is not None:
                self.added[number] = self.gradients.pop(number)
                owed = self.added[number].as_strided(source.local.shape, source.local.stride())
                gradient.add_(owed.to(gradient), alpha=self._reducer.scale)

    def owe_again_if_dropped(self) -> None:
        """Before a pass, owe the added gradients again if the loop has dropped them, as it does for a GAN's critic."""
        gradients = (self._sources[number].grad for number in self.added)
        if not any(gradient is not None and gradient.any() for gradient in gradients):
            self.gradients |= self.added
            self.added = {}
