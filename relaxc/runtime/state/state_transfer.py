"""Sends the state of a run to workers that lack it, in a thread, while this worker trains on."""

from __future__ import annotations

import copy
import threading
import warnings
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any

import torch
from torch.utils._pytree import tree_flatten, tree_map_only, tree_unflatten

from relaxc.runtime.comm.averaging import bytes_of, digest
from relaxc.runtime.comm.objects import encode, receive, receive_object, send, send_object
from relaxc.runtime.comm.process_groups import CollectiveError, ProcessGroups
from relaxc.runtime.context import AttachContext
from relaxc.runtime.state.carried_state import CarriedState
from relaxc.units import format_bytes

PIECE = 1 << 24
"""Bytes of a message. A transfer that is given up still completes the message that it has begun."""
LARGE = 100_000_000
"""Bytes. The sender warns of a larger state, since other workers may wait for it."""


# --- what all workers take over


def common_state(context: AttachContext, carried: CarriedState) -> dict[str, Any]:
    """The donor's counters and settings."""
    return {
        "progress": vars(context.progress), "control": carried.control, "backwards": carried.backwards,
        **copy_settings(context),
    }  # fmt: skip


def copy_settings(context: AttachContext) -> dict[str, Any]:
    """Copy the settings of the optimizers and the states of the shared objects. A loop may change both at any step."""
    settings = [
        [{key: value for key, value in group.items() if key != "params"} for group in optimizer.param_groups]
        for optimizer in context.optimizers
    ]
    return copy.deepcopy({"settings": settings, "shared": [item.state_dict() for item in _shared(context)]})


def _shared(context: AttachContext) -> tuple[Any, ...]:
    return context.shared if context.scaler is None else (context.scaler, *context.shared)


def set_settings(context: AttachContext, common: Mapping[str, Any]) -> None:
    """Take over the settings of the optimizers and the states of the shared objects."""
    for optimizer, groups in zip(context.optimizers, common["settings"], strict=True):
        for group, settings in zip(optimizer.param_groups, groups, strict=True):
            for key, value in settings.items():
                if isinstance(group.get(key), torch.Tensor):
                    group[key].copy_(value)
                else:
                    group[key] = value
    for item, state in zip(_shared(context), common["shared"], strict=True):
        item.load_state_dict(state)


# --- all state


def send_state(context: AttachContext, carried: CarriedState, ranks: Sequence[int]) -> None:
    """Copy the state of this worker, and send it to `ranks` in a thread. Warn if it is large."""
    state = {
        "frozen": [t.detach() for t in _frozen(context)],
        "trained": [t.detach().to("cpu", copy=True) for t in _trained(context)],
        "optimizers": [_copy(optimizer.state_dict()["state"]) for optimizer in context.optimizers],
        "plan": carried.without_residuals(),  # the old engine's memory, which nothing else uses
    }
    encode(_without_data(state))  # an error in the thread would only make the receiver wait
    changing = sum(t.nbytes for key in ("trained", "optimizers", "plan") for t in _tensors(state[key]))
    if changing > LARGE:
        warnings.warn(
            f"rank {', '.join(map(str, ranks))} takes over {format_bytes(changing)} from this worker. Exchanges that "
            "need all workers wait for it",
            stacklevel=2,
        )
    _Sender(context, state, ranks).start()


class _Sender(threading.Thread):
    """Sends the state, then the number of iterations that this worker has made meanwhile, and its new settings."""

    def __init__(self, context: AttachContext, state: Mapping[str, Any], ranks: Sequence[int]) -> None:
        super().__init__(name="relaxc state", daemon=True)
        self._attach_context, self._groups, self._state, self._ranks = context, context.groups, state, ranks
        self._first = context.progress.iterations
        self._latest: dict[str, Any] = {"iterations": 0}
        context.pre_iteration_hook = self._record

    def _record(self) -> None:
        """Record how many iterations the receiver may skip: those before the first synchronous exchange."""
        context = self._attach_context
        if not self.is_alive() or context.programs is None or context.programs.transfers.any_started:
            context.pre_iteration_hook = None
        else:
            self._latest = {"iterations": context.progress.iterations - self._first, **copy_settings(context)}

    def run(self) -> None:
        with suppress(CollectiveError, AttributeError):  # the view has ended, and its groups are closed
            for rank in self._ranks:
                _send(self._state, rank, self._groups)
                send_object(self._latest, rank, self._groups)


def _send(state: Mapping[str, Any], rank: int, groups: ProcessGroups) -> None:
    """Send the state, except the frozen weights and buffers that the receiver has already, as in a fine-tuning run."""
    known = receive_object(rank, groups)
    frozen = [None if digest([t]) == other else t for t, other in zip(state["frozen"], known, strict=True)]
    state = {**state, "frozen": frozen}
    send_object(_without_data(state), rank, groups)
    for tensor in _tensors(state):
        for piece in _pieces(tensor.cpu().contiguous()):
            send(piece, rank, groups)


def receive_state(context: AttachContext, rank: int) -> tuple[CarriedState, dict[str, Any]]:
    """Take over the state of worker `rank`.

    Return the plan's part of it. The second result has the number of `iterations` that the sender has made meanwhile,
    and its new settings.

    Raise CollectiveError if the view ends before. Then nothing has changed.
    """
    groups = context.groups
    send_object([digest([t]) for t in _frozen(context)], rank, groups)
    leaves, structure = tree_flatten(receive_object(rank, groups))
    for number, leaf in enumerate(leaves):
        if isinstance(leaf, torch.Tensor):
            leaves[number] = torch.empty(leaf.shape, dtype=leaf.dtype, device="cpu")
            for piece in _pieces(leaves[number]):
                receive(piece, rank, groups)
    latest = receive_object(rank, groups)
    state = tree_unflatten(leaves, structure)
    with torch.no_grad():
        for tensor, value in zip(_frozen(context) + _trained(context), state["frozen"] + state["trained"], strict=True):
            if value is not None:
                tensor.copy_(value)
    for optimizer, values in zip(context.optimizers, state["optimizers"], strict=True):
        optimizer.load_state_dict({**optimizer.state_dict(), "state": values})
    return CarriedState(state["plan"]), latest


def _frozen(context: AttachContext) -> list[torch.Tensor]:
    return [*(p.data for _, p in context.parameters.frozen), *context.model.buffers()]


def _trained(context: AttachContext) -> list[torch.Tensor]:
    return [p.data for p in context.parameters.tensors]


def _without_data(value: Any) -> Any:
    return tree_map_only(torch.Tensor, lambda tensor: tensor.to("meta"), value)


def _copy(value: Any) -> Any:
    return tree_map_only(torch.Tensor, lambda tensor: tensor.detach().to("cpu", copy=True), value)


def _tensors(value: Any) -> list[torch.Tensor]:
    return [leaf for leaf in tree_flatten(value)[0] if isinstance(leaf, torch.Tensor)]


def _pieces(tensor: torch.Tensor) -> Iterator[torch.Tensor]:
    yield from (piece for piece in torch.split(bytes_of(tensor), PIECE) if piece.numel())
