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
    """Return the states of the model's own weights. An optimizer may also have weights that belong to one rank."""
    optimizers = model.training().optimizers
    states = [optimizer.state.get(weight, {}) for optimizer in optimizers for weight in model.module.parameters()]
    return [local_part(value) for state in states for value in state.values() if isinstance(value, torch.Tensor)]


def make_equal_if_states_differ(model: ChosenModel) -> None:
    """Average the replicas if their optimizers' states differ, before a plan that needs equal states. Collective.

    Under DDP the states differ after join(), or after a step that one rank has skipped.
    """
    tensors = _state_tensors(model)
    (checksums,) = Replicas(model.group, model.device).gather([int(checksum(tensors)) if tensors else 0])
    if len(set(checksums)) > 1 and make_models_equal([model]) and dist.get_rank() == 0:
        logger.info("the optimizer states of the ranks differ, so the run averages the weights and the states")


def make_models_equal(models: Sequence[ChosenModel]) -> bool:
    """Average the models that have no plan, with their optimizers, and return whether there were any. Collective."""
    averaged = [model for model in models if model.worker is None and not _may_shard_states(model)]
    for model in averaged:
        training = model.training()
        make_equal(model.module, training.optimizers, training.scaler, model.group)
    return bool(averaged)


def _may_shard_states(model: ChosenModel) -> bool:
    """Whether an optimizer that is not torch's has kept the weights equal, although its states differ. Collective.

    Each rank of such an optimizer may hold the states of other elements, which an average would mix up.
    """
    are_torchs = all(type(each).__module__.startswith("torch.optim.") for each in model.training().optimizers)
    of_ranks, checksums = Replicas(model.group, model.device).gather([are_torchs, int(checksum(model.weights))])
    return not (all(of_ranks) or model.uses_join) and len(set(checksums)) == 1
