"""Keeps the optimizer states of the replicas equal at rung 0: after a load, and before a switch to a plan.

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
    """Return the rung that the loaded checkpoint of the model's optimizer records, or 0 if there is none."""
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
    """Return the optimizer states of the model's weights. Its optimizer's other weights may differ by rank."""
    optimizers = model.training().optimizers
    states = [optimizer.state.get(weight, {}) for optimizer in optimizers for weight in model.module.parameters()]
    return [local_part(value) for state in states for value in state.values() if isinstance(value, torch.Tensor)]


def make_equal_if_states_differ(model: ChosenModel) -> None:
    """Average the weights and the optimizer states of the replicas, if these states differ. Collective.

    Call it before a switch to a plan that needs equal states. Under DDP the states differ after join(), or after a
    step that one rank has skipped.
    """
    tensors = _state_tensors(model)
    (checksums,) = Replicas(model.group, model.device).gather([int(checksum(tensors)) if tensors else 0])
    if len(set(checksums)) > 1 and make_models_equal([model]) and dist.get_rank() == 0:
        logger.info("the optimizer states of the ranks differ, so the run averages the weights and the states")


def make_models_equal(models: Sequence[ChosenModel]) -> bool:
    """Average the weights and the optimizer states of each model that has no plan. Collective.

    Return whether any model was averaged. A model whose optimizer may shard its states is left as it is.
    """
    averaged = [model for model in models if model.worker is None and not _may_shard_states(model)]
    for model in averaged:
        training = model.training()
        make_equal(model.module, training.optimizers, training.scaler, model.group)
    return bool(averaged)


def _may_shard_states(model: ChosenModel) -> bool:
    """Whether the model's optimizer may shard its states over the ranks. Collective.

    This is assumed if the optimizer is not torch's, the weights are equal, and the script doesn't use join().
    Each rank of such an optimizer may hold the states of other elements, which an average would mix up.
    """
    are_torchs = all(type(each).__module__.startswith("torch.optim.") for each in model.training().optimizers)
    of_ranks, checksums = Replicas(model.group, model.device).gather([are_torchs, int(checksum(model.weights))])
    return not (all(of_ranks) or model.uses_join) and len(set(checksums)) == 1
