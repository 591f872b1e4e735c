"""Sends the state of a run to workers that lack it, in a thread, while this worker trains on.

In a sharded replica, each shard has a handover and a donor of its own. The donors differ if a round has completed for
shard 0 in one replica only, and for shard 1 in another.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Collection, Iterator, Mapping, Sequence
from functools import partial
from operator import methodcaller
from typing import Any
from zlib import crc32

import torch
from torch import nn
from torch.utils._pytree import tree_flatten, tree_map, tree_map_only, tree_unflatten

from relaxc.elastic.protocol import Progress
from relaxc.elastic.replica import Replica
from relaxc.log import logger
from relaxc.training.attach_results import Connection
from relaxc.training.comm.collectives import (
    broadcast,
    broadcast_object,
    bytes_of,
    checksums,
    decode,
    encode,
    receive,
    receive_object,
    received_from,
    refuse_size,
    send,
    send_object,
)
from relaxc.training.comm.process_groups import CollectiveError, ProcessGroups
from relaxc.training.execution.lockstep_group import flatten, restore, take_snapshot
from relaxc.training.execution.plan_programs import PlanPrograms
from relaxc.training.model.parameters import ModelParameters, is_plain, plain_parts
from relaxc.training.model.sharded_parameter import is_sharded, local_part
from relaxc.training.model.training_objects import TrainingObjects, parameters_of
from relaxc.training.state.carried_state import CarriedState
from relaxc.training.state.entries import RESIDUAL_KINDS
from relaxc.training.state.in_optimizer import KEY, own_load
from relaxc.units import format_bytes

PART = "part of a DTensor"

MESSAGE_BYTES = 1 << 24
"""The largest size of a message. It limits the bytes that an aborted handover still sends."""


def unwrap(value: Any) -> Any:
    """Replace a DTensor by a dictionary with this rank's part. The DTensor itself refers to this replica's groups."""
    if not is_sharded(value):
        return value
    dimensions = [getattr(placement, "dim", None) for placement in value.placements]
    return {PART: local_part(value), "dimensions": dimensions, "shape": tuple(value.shape), "stride": value.stride()}


def is_unwrapped(value: Any) -> bool:
    return isinstance(value, Mapping) and PART in value


def wrap(parameter: Any, value: Any) -> Any:
    """Undo `unwrap` for a state of `parameter`, with the mesh of this replica."""
    if not is_unwrapped(value):
        return value
    from torch.distributed.tensor import DTensor, Replicate, Shard

    placements = [Replicate() if dimension is None else Shard(dimension) for dimension in value["dimensions"]]
    if value["dimensions"] == unwrap(parameter)["dimensions"]:
        placements = parameter.placements  # They also say how FSDP and tensor parallelism interleave their shards.
    return DTensor.from_local(
        value[PART].to(parameter.device), parameter.device_mesh, placements, shape=torch.Size(value["shape"]),
        stride=tuple(value["stride"]),
    )  # fmt: skip


def align_shards(replica: Replica, training: TrainingObjects, progress: Progress, connection: Connection) -> None:
    """Give all shards the counters and settings of one shard, after their handovers and before the programs start.

    The shard that has completed the fewest rounds is chosen, and then the shard with the most iterations. For example:

        The round of iteration 8 has completed on shard 0, but not on shard 1. Both shards then repeat this round.
        Shard 0 has skipped to iteration 12 of its donor, and shard 1 to iteration 10. Both shards continue from 12.
    """
    if not replica.is_sharded:
        return
    groups = connection.programs.lockstep_groups
    own = {
        "order": [*(group.t - progress.iterations for group in groups), -progress.iterations],
        "progress": [progress.iterations, progress.asked],
        "control": [flatten(take_snapshot(group)) for group in groups],
        "backwards": connection.reducer.iterations,
        "settings": encode(training.copy_settings()).numpy().tobytes(),
    }
    chosen = min(replica.gather(own), key=lambda counters: counters["order"])
    progress.iterations, progress.asked = chosen["progress"]
    if chosen["backwards"] != own["backwards"]:  # else keep the delayed results that a checkpoint has brought
        connection.reducer.restore(chosen["backwards"], [])
    for group, scalars in zip(groups, chosen["control"], strict=True):
        restore(group, scalars)
    training.set_settings(decode(torch.frombuffer(bytearray(chosen["settings"]), dtype=torch.uint8)))


def copy_state(
    training: TrainingObjects, parameters: ModelParameters, carried: CarriedState, ranks: Sequence[int]
) -> dict[str, Any]:
    """Copy the state of this worker, which `ranks` will take over."""
    state = {
        "frozen": [t.detach() for t in _frozen(training.model, parameters)],
        "trained": [t.detach().to("cpu", copy=True) for t in parameters.local],
        "optimizers": [_copy(tree_map(unwrap, optimizer.state_dict()["state"])) for optimizer in training.optimizers],
        # Residuals are the errors of this worker's own messages. Nothing else uses the old engine's memory.
        "plan": carried.without({*RESIDUAL_KINDS, "control"}),
    }
    encode(_without_data(state))  # raises RX0653 now, since an error in the thread would only make the receiver wait
    changing = sum(t.nbytes for key in ("trained", "optimizers", "plan") for t in _tensors(state[key]))
    logger.info("sending the state of the run to rank %s: %s", ", ".join(map(str, ranks)), format_bytes(changing))
    return state


class StateSender(threading.Thread):
    """Sends the state, then the number of iterations that this worker has made meanwhile, and its new settings."""

    def __init__(
        self,
        state: Mapping[str, Any],
        ranks: Sequence[int],
        groups: ProcessGroups,
        training: TrainingObjects,
        progress: Progress,
    ) -> None:
        super().__init__(name="relaxc state", daemon=True)
        self._state, self._ranks, self._groups = state, ranks, groups
        self._training, self._progress, self._first = training, progress, progress.iterations
        self._latest: dict[str, Any] = {"iterations": 0}
        self._records = True

    def record_iterations(self, programs: PlanPrograms) -> None:
        """Record how many iterations the receiver may skip: the iterations before the first synchronous exchange."""
        self._records = self._records and self.is_alive() and not programs.transfers.any_started
        if self._records:
            self._latest = {"iterations": self._progress.iterations - self._first, **self._training.copy_settings()}

    def run(self) -> None:
        state, self._state = self._state, {}  # the copy is freed when the thread ends
        try:
            for rank in self._ranks:
                checksum = _send(state, rank, self._groups)
                send_object([checksum, self._latest], rank, self._groups)
        except (CollectiveError, AttributeError):  # the view's groups are closed, or a receiver sent a bad message
            self._groups.abort()  # so that no other receiver waits


def _send(state: Mapping[str, Any], rank: int, groups: ProcessGroups) -> int:
    """Send the state, except the frozen weights and buffers that the receiver has already, as in a fine-tuning run.

    Return the checksum of the tensors.
    """
    own, known = checksums(state["frozen"]).tolist(), receive_object(rank, groups)
    with received_from(rank):
        frozen = [None if here == there else t for t, here, there in zip(state["frozen"], own, known, strict=True)]
    state = {**state, "frozen": frozen}
    send_object(_without_data(state), rank, groups)
    checksum = 0
    for tensor in _tensors(state):
        for message in _messages(tensor.cpu().contiguous()):
            send(message, rank, groups)
            checksum = crc32(message.numpy().data, checksum)
    return checksum


def receive_state(
    training: TrainingObjects, parameters: ModelParameters, rank: int, groups: ProcessGroups
) -> tuple[CarriedState, dict[str, Any]]:
    """Take over the state of worker `rank`.

    Return the plan's part of the state, and the sender's newest settings with the `iterations` that it has made since.
    Raises CollectiveError if the view ends first, or the state arrives damaged. This worker's state is then unchanged.
    """
    started = time.monotonic()
    send_object(checksums(_frozen(training.model, parameters)).tolist(), rank, groups)
    with received_from(rank):
        state, latest = _receive(rank, groups)
        targets = _frozen(training.model, parameters) + [p.data for p in parameters.local]
        pairs = [(t, v) for t, v in zip(targets, state["frozen"] + state["trained"], strict=True) if v is not None]
        if any((t.shape, t.dtype) != (v.shape, v.dtype) for t, v in pairs):
            raise ValueError("a tensor has another shape or dtype")
        optimizers = list(zip(training.optimizers, map(dict, state["optimizers"]), strict=True))
        carried = CarriedState(dict(state["plan"]))
    with torch.no_grad():
        for tensor, value in pairs:
            tensor.copy_(value)
    for optimizer, values in optimizers:
        load_exactly(optimizer, {**optimizer.state_dict(), "state": values})
    logger.info("rank %d has received the state of rank %d in %.1f s", groups.rank, rank, time.monotonic() - started)
    return carried, latest


def _receive(rank: int, groups: ProcessGroups) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the state that `_send` sends, and the values that the sender has changed meanwhile."""
    leaves, structure = tree_flatten(receive_object(rank, groups))
    announced = {n: leaf for n, leaf in enumerate(leaves) if isinstance(leaf, torch.Tensor) and leaf.is_meta}
    refuse_size(sum(leaf.numel() * leaf.element_size() for leaf in announced.values()), rank)
    checksum = 0
    for number, leaf in announced.items():
        leaves[number] = torch.empty(leaf.shape, dtype=leaf.dtype, device="cpu")
        for message in _messages(leaves[number]):
            checksum = crc32(receive(message, rank, groups).numpy().data, checksum)
    expected, latest = receive_object(rank, groups)
    if checksum != expected:
        logger.warning("the state that rank %d has received from rank %d is damaged", groups.rank, rank)
        raise CollectiveError("the checksum of the received state is wrong")
    return tree_unflatten(leaves, structure), latest


def broadcast_state(state: dict[Any, Any], rank: int, groups: ProcessGroups) -> dict[Any, Any]:
    """Return the nested `state` of worker `rank`, with its DTensors unwrapped. Collective."""
    state = tree_map(unwrap, state)
    structure = broadcast_object(_without_data(state), rank, groups)
    if groups.rank != rank:
        state = tree_map_only(torch.Tensor, lambda t: torch.empty_like(t, device="cpu") if t.is_meta else t, structure)
    broadcast(_tensors(state), rank, groups)
    return state


def broadcast_optimizer_states(
    optimizer: torch.optim.Optimizer, positions: Collection[int], rank: int, groups: ProcessGroups
) -> None:
    """Replace the states of the parameters at `positions` by their states on worker `rank`. Collective."""
    own = optimizer.state_dict()
    selected = {n: state for n, state in own["state"].items() if n in positions and groups.rank == rank}
    states = broadcast_state(selected, rank, groups)
    if groups.rank != rank:
        load_exactly(optimizer, own | {"state": {n: s for n, s in own["state"].items() if n not in positions} | states})


def load_exactly(optimizer: torch.optim.Optimizer, state_dict: Mapping[str, Any]) -> None:
    """Load the state of an optimizer without a change of its values.

    `load_state_dict` casts each state to the dtype of its parameter. This worker alone would then train with rounded
    states, and its weights would drift away from the weights of the others. The call also keeps a state's strides,
    so a fused optimizer would mix up the elements of a contiguous state and of a parameter with `channels_last`.
    """
    parameters, states = list(parameters_of(optimizer)), state_dict["state"]
    optimizer.state.clear()  # else the old and the new states would be on the device together
    states = {n: tree_map(partial(wrap, parameters[n]), state, is_leaf=is_unwrapped) for n, state in states.items()}
    with own_load(optimizer):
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
    return [tensor.dtype for tensor in _tensors(tree_map(unwrap, value))]


def _frozen(model: nn.Module, parameters: ModelParameters) -> list[torch.Tensor]:
    tensors = [*(p for _, p in parameters.frozen), *model.buffers()]
    return [part for tensor in tensors for part in plain_parts(tensor)]


def _without_data(value: Any) -> Any:
    """Leave out the values of plain tensors, which are sent afterwards. A tensor subclass stays in the object."""
    return tree_map_only(torch.Tensor, lambda tensor: tensor.to("meta") if is_plain(tensor) else tensor, value)


def _copy(value: Any) -> Any:
    return tree_map_only(torch.Tensor, _copy_tensor, value)


def _copy_tensor(tensor: torch.Tensor) -> torch.Tensor:
    # The subclasses of torchao ignore `copy=True`, and have no clone().
    return tensor.detach().to("cpu", copy=True) if is_plain(tensor) else decode(encode(tensor))


def _tensors(value: Any) -> list[torch.Tensor]:
    return [leaf for leaf in tree_flatten(value)[0] if isinstance(leaf, torch.Tensor) and is_plain(leaf)]


def _messages(tensor: torch.Tensor) -> Iterator[torch.Tensor]:
    yield from (message for message in torch.split(bytes_of(tensor), MESSAGE_BYTES) if message.numel())
