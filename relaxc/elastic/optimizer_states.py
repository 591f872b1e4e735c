"""Copies optimizer states from one worker to another, bitwise exactly."""

from collections.abc import Mapping
from functools import partial
from operator import methodcaller
from typing import Any

import torch

from relaxc.base.torch_compat.tensors import tree_flatten, tree_map, tree_map_only
from relaxc.model.parameters import is_plain
from relaxc.model.training_objects import parameters_of
from relaxc.worker.state.in_optimizer import KEY, without_restart
from relaxc.worker.state.sharding import is_unwrapped, unwrap, wrap


def load_exactly(optimizer: torch.optim.Optimizer, state_dict: Mapping[str, Any]) -> None:
    """Load the state of an optimizer without a change of its values.

    `load_state_dict` casts each state to the dtype of its parameter. This worker alone would then train with rounded
    states, and its weights would drift away from the weights of the others. The call also keeps a state's strides,
    so a fused optimizer would mix up the elements of a contiguous state and of a parameter with `channels_last`.
    """
    parameters, states = list(parameters_of(optimizer)), state_dict["state"]
    optimizer.state.clear()  # else the old and the new states would be on the device together
    states = {n: tree_map(partial(wrap, parameters[n]), state, is_leaf=is_unwrapped) for n, state in states.items()}
    with without_restart(optimizer):
        optimizer.load_state_dict({key: value for key, value in state_dict.items() if key != KEY} | {"state": states})
    for position, parameter in enumerate(parameters):
        for key, sent in states.get(position, {}).items():
            if _dtypes(sent) != _dtypes(optimizer.state[parameter].get(key, sent)):
                to_device = methodcaller("to", parameter.device)
                optimizer.state[parameter][key] = tree_map_only(torch.Tensor, to_device, sent)
            state: Any = optimizer.state[parameter].get(key)
            if _has_other_strides(state, parameter):
                aligned = torch.empty_like(parameter, dtype=state.dtype, device=state.device)
                optimizer.state[parameter][key] = aligned.copy_(state)


def _has_other_strides(state: Any, parameter: torch.Tensor) -> bool:
    is_dense = isinstance(state, torch.Tensor) and is_plain(state) and is_plain(parameter)
    return is_dense and state.shape == parameter.shape and state.stride() != parameter.stride()


def _dtypes(value: Any) -> list[torch.dtype]:
    return [tensor.dtype for tensor in plain_tensors(tree_map(unwrap, value))]


def without_data(value: Any) -> Any:
    """Leave out the values of plain tensors, which are sent afterwards. A tensor subclass stays in the object."""
    return tree_map_only(torch.Tensor, lambda tensor: tensor.to("meta") if is_plain(tensor) else tensor, value)


def plain_tensors(value: Any) -> list[torch.Tensor]:
    return [leaf for leaf in tree_flatten(value)[0] if isinstance(leaf, torch.Tensor) and is_plain(leaf)]
