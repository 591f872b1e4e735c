"""Notices the checkpoints that a script loads at rung 0.

A checkpoint of a plan with local steps has different optimizer states on each rank. DDP would let such replicas drift
apart without an error, so the processes compare the loaded states.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch.distributed as dist

from relaxc.choice.equalize import state_tensors
from relaxc.choice.model import ChosenModel
from relaxc.training.comm.collectives import checksum
from relaxc.training.state.checkpoint import RUNG
from relaxc.training.state.in_optimizer import StateDictHook, forget_loads, loaded_entry


def saved_rung(model: ChosenModel) -> int:
    """Return the rung that the loaded checkpoint of the model's optimizer records, or 0 if there is none."""
    entry = loaded_entry(model.module, model.training().optimizers) or {}
    return int(entry.get(RUNG, 0))


def saved_heterogeneity(model: ChosenModel) -> float | None:
    """Return the heterogeneity in the loaded checkpoint. It is saved because local steps distort a new measurement."""
    return (loaded_entry(model.module, model.training().optimizers) or {}).get("heterogeneity")


class LoadedStates:
    """Collects the checksums of loaded optimizer states for the next report."""

    def __init__(self) -> None:
        self._checksums: dict[str, list[int]] = {}
        self._loaded_entries = StateDictHook.loaded_entries

    def note_new_loads(self, models: Sequence[ChosenModel]) -> None:
        """Call `note` for each model, if the script has loaded the state of a plan since the last call."""
        if self._loaded_entries != StateDictHook.loaded_entries:
            self._loaded_entries = StateDictHook.loaded_entries
            for model in models:
                self.note(model)

    def note(self, model: ChosenModel) -> None:
        """If a model has no plan, keep the checksum of its optimizers' states, and drop any loaded state of a plan."""
        if model.worker is not None:
            return
        optimizers = model.training().optimizers
        forget_loads(model.module, optimizers)
        if tensors := state_tensors(model):
            # Only the replicas of one shard of one model must be equal.
            replicas, sizes = dist.get_process_group_ranks(model.group), sum(tensor.numel() for tensor in tensors)
            self._checksums[f"{replicas[0]}/{sizes}/{len(self._checksums)}"] = [int(checksum(tensors))]

    def take_checksums(self) -> dict[str, list[int]]:
        checksums, self._checksums = self._checksums, {}
        return checksums
