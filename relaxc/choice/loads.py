"""Handles the checkpoints that a script loads while torch exchanges the gradients.

A checkpoint of a plan with local steps has different optimizer states on each rank. DDP would let such replicas drift
apart without an error, so the processes compare the loaded states.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
import torch.distributed as dist

from relaxc.choice.equalize import Replicas, make_equal
from relaxc.choice.model import ChosenModel
from relaxc.log import logger
from relaxc.training.comm.collectives import checksum
from relaxc.training.model.sharded_parameter import local_part
from relaxc.training.state.checkpoint import RUNG
from relaxc.training.state.in_optimizer import StateDictHook, forget_loads, loaded_entry


def saved_rung(model: ChosenModel) -> int:
    """Return the rung with which the model's loaded optimizer was saved, or 0."""
    entry = loaded_entry(model.module, model.training().optimizers) or {}
    return int(entry.get(RUNG, 0))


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
        if tensors := _state_tensors(model):
            # Only the replicas of one shard of one model must be equal.
            replicas, sizes = dist.get_process_group_ranks(model.group), sum(tensor.numel() for tensor in tensors)
            self._checksums[f"{replicas[0]}/{sizes}/{len(self._checksums)}"] = [int(checksum(tensors))]

    def take_checksums(self) -> dict[str, list[int]]:
        checksums, self._checksums = self._checksums, {}
        return checksums


def _state_tensors(model: ChosenModel) -> list[torch.Tensor]:
    states = [state for optimizer in model.training().optimizers for state in optimizer.state.values()]
    return [local_part(value) for state in states for value in state.values() if isinstance(value, torch.Tensor)]


def make_equal_if_states_differ(model: ChosenModel) -> None:
    """Average the replicas if their optimizers' states differ, before a plan that needs equal states. Collective.

    Under DDP the states differ after join(), or after a step that one rank has skipped.
    """
    tensors = _state_tensors(model)
    (checksums,) = Replicas(model.group, model.device).gather([int(checksum(tensors)) if tensors else 0])
    if len(set(checksums)) > 1:
        if dist.get_rank() == 0:
            logger.info("the optimizer states of the ranks differ, so the run averages the weights and the states")
        make_models_equal([model])


def make_models_equal(models: Sequence[ChosenModel]) -> None:
    """Average the models that have no plan, with their optimizers. Collective."""
    for model in models:
        if model.worker is None:
            training = model.training()
            make_equal(model.module, training.optimizers, training.scaler, model.group)
