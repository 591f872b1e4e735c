"""The objects of a training loop that the user passes to `plan.attach`."""

from __future__ import annotations

import copy
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import torch
from torch import nn


@dataclass(frozen=True)
class TrainingObjects:
    """A model, and the objects that update it."""

    model: nn.Module
    optimizers: tuple[torch.optim.Optimizer, ...]
    scaler: Any = None
    """The GradScaler, or None."""
    shared: tuple[Any, ...] = ()
    """With a membership, the objects that are the same on all workers, such as a learning-rate scheduler."""

    def copy_settings(self) -> dict[str, Any]:
        """Copy the settings of the optimizers and the states of the shared objects, which any step may change."""
        settings = [
            [{key: value for key, value in group.items() if key != "params"} for group in optimizer.param_groups]
            for optimizer in self.optimizers
        ]
        return copy.deepcopy({"settings": settings, "shared": [item.state_dict() for item in self._stateful]})

    def set_settings(self, copied: Mapping[str, Any]) -> None:
        """Take over a result of `copy_settings`."""
        for optimizer, groups in zip(self.optimizers, copied["settings"], strict=True):
            for group, settings in zip(optimizer.param_groups, groups, strict=True):
                for key, value in settings.items():
                    if isinstance(group.get(key), torch.Tensor):
                        group[key].copy_(value)
                    else:
                        group[key] = value
        for item, state in zip(self._stateful, copied["shared"], strict=True):
            item.load_state_dict(state)

    @property
    def _stateful(self) -> tuple[Any, ...]:
        return self.shared if self.scaler is None else (self.scaler, *self.shared)
