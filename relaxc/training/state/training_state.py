"""The state of the user's objects in a checkpoint: the model, the optimizers, further objects, and random numbers."""

from __future__ import annotations

import pickle
from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch.utils._pytree import tree_leaves

from relaxc.errors import ExchangeError
from relaxc.log import advise
from relaxc.training.attach_results import CheckedModel
from relaxc.training.comm.collectives import checksum, combined
from relaxc.training.model.sharded_parameter import drop_gathered_weights, is_sharded
from relaxc.training.model.training_objects import parameters_of
from relaxc.training.state.entries import Key
from relaxc.training.state.handover_messages import load_exactly


class TrainingState:
    """Reads and replaces the state of the objects of `attach`, and of the `extra` objects of `save` or `resume`."""

    def __init__(self, checked: CheckedModel, extra: Mapping[str, Any]) -> None:
        """Raises ExchangeError (RX0607) if an extra object has no state."""
        training = checked.training
        self._model, self._optimizers, self._device = training.model, training.optimizers, checked.parameters.device
        for name, item in extra.items():
            if not (hasattr(item, "state_dict") and hasattr(item, "load_state_dict")):
                raise ExchangeError(
                    "RX0607", f"{name}= is a {type(item).__name__}, which has no state_dict() and load_state_dict()",
                    "pass objects such as a scheduler; the model, the optimizers and the iteration are implied",
                )  # fmt: skip
        named = {f"state[{number}]": item for number, item in enumerate(training.shared)} | {"scaler": training.scaler}
        implied = {id(item) for item in (None, training.model, *training.optimizers)}
        self._objects: dict[int, tuple[Any, list[str]]] = {}
        """By its id, each further object with its names. An object of `state=` may also be passed by name."""
        for name, item in (*extra.items(), *named.items()):
            if id(item) not in implied:
                self._objects.setdefault(id(item), (item, []))[1].append(name)
        drop_gathered_weights(self._model)
        self._weights, self._by_name = self._model.state_dict(), dict(self._model.named_parameters())
        self._by_position = {(n, i): p for n, o in enumerate(self._optimizers) for i, p in enumerate(parameters_of(o))}

    def sections(self) -> dict[str, Any]:
        """Return the current state. Its tensors share the memory of the objects."""
        module = torch.get_device_module(self._device)
        return {
            "model": dict(self._weights),
            "optimizers": [optimizer.state_dict() for optimizer in self._optimizers],
            "kinds": self._optimizer_kinds(),
            "extra": {",".join(names): item.state_dict() for item, names in self._objects.values()},
            "random": {"cpu": torch.get_rng_state()}
            | ({} if self._device.type == "cpu" else {self._device.type: module.get_rng_state(self._device)}),
        }

    def object_checksums(self) -> dict[str, int]:
        """Return a checksum of the state of each further object, by its first name."""

        def of_state(state: Any) -> int:
            leaves = tree_leaves(state)
            others = [pickle.dumps(leaf) for leaf in leaves if not isinstance(leaf, torch.Tensor)]
            return combined([int(checksum([leaf for leaf in leaves if isinstance(leaf, torch.Tensor)])), *others])

        return {names[0]: of_state(item.state_dict()) for item, names in self._objects.values()}

    def _optimizer_kinds(self) -> list[str]:
        return [
            f"{type(o).__name__} with groups of {[len(g['params']) for g in o.param_groups]}" for o in self._optimizers
        ]

    def layout(self, path: Sequence[Any], was_sharded: bool) -> Any:
        """Return the DTensor of this run whose sharding the saved tensor at `path` must get, or None."""
        match path:
            case ("model", name):
                like = self._weights.get(name)
            case ("optimizers", int(number), "state", int(position), *_):
                like = self._by_position.get((number, position))
            case ("plan", key) if was_sharded:
                like = self._by_name.get(Key.parse(key).parameter)
            case ("extra", *_, name) if was_sharded:  # for example a running average of the weights
                ends = (weight for key, weight in self._weights.items() if str(name).endswith(key))
                like = next(filter(is_sharded, (*ends, *self._weights.values())), None)
            case _:
                like = None
        return like if is_sharded(like) else None

    def check(self, saved: Mapping[str, Any]) -> None:
        """Raises ExchangeError (RX0606) if the saved state belongs to other objects."""
        own, other = ([f"{name} {list(getattr(value, 'shape', ()))}" for name, value in weights.items()]
                      for weights in (self._weights, saved["model"]))  # fmt: skip
        for here, there in ((own, other), (self._optimizer_kinds(), saved["kinds"])):
            if differing := sorted(set(here) ^ set(there)):
                where = "this run has" if differing[0] in here else "the checkpoint has"
                raise ExchangeError(
                    "RX0606", f"the checkpoint has another model or optimizer: only {where} {differing[0]}",
                    "resume with the model and the optimizers that were saved, or use another folder",
                )  # fmt: skip
        used = {_saved_key(names, saved["extra"]) for _, names in self._objects.values()}
        for key in saved["extra"].keys() - used:
            advise(f"the checkpoint has the state of `{key}`, and resume() got no such object")

    def load(self, saved: Mapping[str, Any], with_random_state: bool) -> None:
        """Replace the state of all objects by a state that has passed `check`."""
        self._model.load_state_dict(saved["model"])
        for optimizer, state in zip(self._optimizers, saved["optimizers"], strict=True):
            load_exactly(optimizer, state)
        for item, names in self._objects.values():
            item.load_state_dict(saved["extra"][_saved_key(names, saved["extra"])])
        if not with_random_state:
            return
        for kind, state in saved["random"].items():
            if kind == "cpu":
                torch.set_rng_state(state)
            elif kind == self._device.type:
                torch.get_device_module(self._device).set_rng_state(state, self._device)


def _saved_key(names: Sequence[str], saved: Mapping[str, Any]) -> str:
    """Return the key of the saved object that has one of `names`. Raises ExchangeError (RX0606) if there is none."""
    for name in names:
        for key in saved:
            if name in key.split(","):
                return key
    raise ExchangeError(
        "RX0606", f"the checkpoint has no state of `{names[0]}`", "give save() and resume() the same objects"
    )
