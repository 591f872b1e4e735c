"""Reads a saved state for one worker, also if another number of workers has saved it."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

import torch

from relaxc.errors import ExchangeError
from relaxc.protocol.parameters import Parameter
from relaxc.runtime.exchange.buffers import real_type
from relaxc.runtime.state.entries import RESIDUAL_KINDS, Key
from relaxc.schedule.hosts import Placement

HOSTS = "hosts"
"""The key of the host of each rank, if the hosts were the workers."""
STATE_DICT = "pass the result of relaxed.state_dict()"


class SavedState:
    """A state, and which worker reads it. `workers` describes the current run.

    If each host was one worker, a run with other workers reads only the values of the saved leaders.

    Keys end in `/rankR`, where R is the rank that saved the value. All methods take keys without this end. They raise
    ExchangeError RX0606 if a value is missing or has another size.
    """

    def __init__(self, state: Mapping[str, Any], workers: Placement, other_parts: frozenset[str] = frozenset()) -> None:
        self.state = state
        self.other_parts = other_parts
        """The keys for which the checkpoint only has the shards of other ranks. These keys keep their current
        values."""
        self._saved = saved_workers(state)
        self.workers = self._saved.count
        """The number of workers that saved the state."""
        self.same_workers = self._saved.by_rank == workers.by_rank
        self.stand_ins: Mapping[int, int] = {}
        """For each saved rank whose keys are lost, the rank whose values take their place. Its residuals are zero."""
        self._rank, self._worker, self._new_workers = workers.rank, workers.number, workers.count

    def own(self, key: str, elements: int) -> torch.Tensor:
        """The value that this rank saved."""
        return self.of_rank(key, self._rank, elements)

    def of_rank(self, key: str, rank: int, elements: int) -> torch.Tensor:
        if rank in self.stand_ins and Key(key).kind in RESIDUAL_KINDS:
            return torch.zeros(elements, dtype=torch.float32, device="cpu")
        tensor = self.state.get(f"{key}/rank{self.stand_ins.get(rank, rank)}")
        if tensor is None:
            if not any(saved.startswith(f"{key}/rank") for saved in self.state):
                raise another_plan(f"no {key}, which this plan needs")
            raise ExchangeError(
                "RX0606",
                f"the state has no {key}/rank{rank}: it was saved by {self.workers} workers with another rank's keys",
                f"pass the union of the state_dicts of all {self.workers} workers",
            )  # fmt: skip
        return _check_size(key, tensor, elements)

    def of_any_rank(self, key: str, elements: int) -> torch.Tensor:
        """A value that is equal on all workers."""
        return _check_size(key, self.state[f"{key}/rank{self.find_rank(key)}"], elements)

    def find_rank(self, key: str) -> int:
        """A rank whose value the state has: if possible, this worker's."""
        ranks = [self._rank, *range(len(self._saved.by_rank))] if self.same_workers else self._saved.leaders
        rank: int | None = next((r for r in ranks if f"{key}/rank{r}" in self.state), None)
        if rank is None:
            raise ExchangeError("RX0606", f"the state has no {key}", STATE_DICT)
        return rank

    def mean(self, key: str, elements: int, replicated: bool) -> torch.Tensor:
        """A value of this worker. For another number of workers it is the mean, or any copy if it is `replicated`."""
        if self.same_workers:
            return self.own(key, elements)
        if replicated:
            return self.of_any_rank(key, elements)
        values = [self.of_rank(key, rank, elements) for rank in self._saved.leaders]
        if all(torch.equal(values[0], value) for value in values):
            return values[0]  # the mean could differ in the last bit
        total = sum((value.double() for value in values), torch.zeros(elements, dtype=torch.float64, device="cpu"))
        return (total / self.workers).to(values[0].dtype)

    def worker_residual(self, key: str, parameter: Parameter) -> torch.Tensor:
        """The residual of this worker's messages.

        For another number of workers the mean of the residuals is preserved, since error feedback has yet to add it to
        later results.
        """
        if self.same_workers:
            return self.own(key, parameter.elements)
        residual = torch.zeros(parameter.elements, dtype=real_type(parameter.dtype), device="cpu")
        for rank in self._saved.leaders[self._worker :: self._new_workers]:
            residual += self.of_rank(key, rank, parameter.elements)
        return residual * (self._new_workers / self.workers)

    def owner_residual(
        self, key: str, parameter: Parameter, owned: tuple[int, int], saved: Iterable[tuple[int, int]]
    ) -> torch.Tensor:
        """The residual of the means that this worker encodes as their owner: elements [first, end) of the parameter.

        `owned` are the elements that this worker owns, `saved` the elements that each rank owned when the state was
        saved.
        """
        if self.same_workers:
            return self.own(key, owned[1] - owned[0])
        residual = torch.zeros(parameter.elements, dtype=real_type(parameter.dtype), device="cpu")
        for rank, (first, end) in zip(self._saved.leaders, saved, strict=True):
            if end > first:
                residual[first:end] = self.of_rank(key, rank, end - first)
        return residual[owned[0] : owned[1]]


def saved_workers(state: Mapping[str, Any]) -> Placement:
    """Return the worker of each process that saved a state, as a placement in which each worker counts as a host."""
    return Placement.named(state[HOSTS].tolist() if HOSTS in state else range(int(state["workers"])))


def _check_size(key: str, tensor: torch.Tensor, elements: int) -> torch.Tensor:
    if tensor.numel() != elements:
        raise ExchangeError(
            "RX0606", f"{key} has {tensor.numel()} elements in the state and {elements} here",
            "load a state of the same model",
        )  # fmt: skip
    return torch.as_tensor(tensor, device="cpu")  # a state may be loaded to any device


def another_plan(difference: str) -> ExchangeError:
    message = f"the state belongs to another plan: it has {difference}"
    return ExchangeError("RX0606", message, "load it with the plan that saved it")
