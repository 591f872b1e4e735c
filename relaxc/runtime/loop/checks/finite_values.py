"""Keeps a worker whose values aren't finite from harming the others.

A program drops an update of its states that isn't finite. That is right for a single overflow. But a worker that sent
such values in each round would stop the progress of all workers, while their losses stay finite.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from itertools import chain, compress
from typing import Any

import torch
from torch.utils._pytree import tree_leaves

from relaxc.errors import ExchangeError
from relaxc.kinds import OperationKind, Shape, Stage
from relaxc.log import logger
from relaxc.manifest import ProgramPlan
from relaxc.runtime.attach_results import Connection, ScheduledPlan
from relaxc.runtime.execution.optimizer_programs import OptimizerPrograms
from relaxc.runtime.model.plain_tensors import is_plain
from relaxc.runtime.model.sharded_parameter import local_part
from relaxc.runtime.model.training_objects import TrainingObjects

LARGEST_NORM = 1e18
"""A larger gradient or weight counts as not finite, since its square would soon overflow in an optimizer."""
DROPPED_ROUNDS = 3
"""Without a membership, a worker raises an error if its weights aren't finite in this many rounds in a row."""
ITERATIONS_BETWEEN_CHECKS = 10
"""Without a membership, weights that were finite are not read again for this many iterations."""
MAX_FAULTS, FAULTS_PER_HANDOVER = 100, 25
"""With a membership, a worker ends if its count of faults exceeds `MAX_FAULTS`. An iteration with a bad gradient adds
1, and a good iteration subtracts 1. A handover adds `FAULTS_PER_HANDOVER`, because all members stop for it."""
REMEDY = "look at the data and the hardware of this worker, or lower the learning rate"


def _is_bounded(tensor: torch.Tensor) -> torch.Tensor:
    dtype = torch.float32 if tensor.dtype == torch.float16 else None
    bounded: torch.Tensor = torch.linalg.vector_norm(tensor.detach(), dtype=dtype) < LARGEST_NORM
    return bounded


@torch.no_grad()
def _norms(weights: Sequence[torch.Tensor] = (), others: Sequence[torch.Tensor] = ()) -> list[float]:
    """Return the Euclidean norm of each weight, and then the sum of the magnitudes of each other tensor.

    Tensors of one kind share their operators, and the host waits once for each device.
    """
    tensors = [*weights, *others]
    kinds: dict[torch.device, dict[tuple[torch.dtype, int], list[int]]] = {}
    for number, tensor in enumerate(tensors):
        order = 2 if number < len(weights) else 1
        kinds.setdefault(tensor.device, {}).setdefault((tensor.dtype, order), []).append(number)
    norms: dict[int, float] = {}
    for of_device in kinds.values():
        stacked = []
        for (dtype, order), numbers in of_device.items():
            wider = torch.float32 if dtype == torch.float16 else None
            of_kind = torch._foreach_norm([tensors[n] for n in numbers], order, dtype=wider)  # noqa: SLF001 - as optimizers do
            stacked.append(torch.stack(of_kind).double())
        norms.update(zip(chain(*of_device.values()), torch.cat(stacked).tolist(), strict=True))
    return [norms[number] for number in range(len(tensors))]


def _are_finite(weights: Sequence[torch.Tensor] = (), others: Sequence[torch.Tensor] = ()) -> list[bool]:
    """Return for each tensor whether it is finite. The norm of a weight must also be below LARGEST_NORM."""
    return [norm < (LARGEST_NORM if n < len(weights) else math.inf) for n, norm in enumerate(_norms(weights, others))]


def _all(flags: Sequence[torch.Tensor]) -> bool:
    """Whether all flags are true. The host waits once for a device."""
    on_device = [flag for flag in flags if not flag.is_cpu]
    return all(flag for flag in flags if flag.is_cpu) and (not on_device or bool(torch.stack(on_device).all()))


class FiniteValues:
    """Tells whether the weights, buffers and optimizer states of this worker are finite.

    Weights and buffers that already aren't finite at attach, such as masks, are ignored.
    """

    def __init__(self, training: TrainingObjects, weights: Sequence[torch.Tensor]) -> None:
        self._training = training
        self._weights = list(compress(weights, _are_finite(weights)))
        buffers = dict(self._buffers())
        self._exempt = buffers.keys() - compress(buffers, _are_finite(others=list(buffers.values())))
        self._finite_at, self._dropped = -math.inf, 0
        """The iteration in which `check_round` has last found finite weights, and the dropped rounds since then."""

    def weights_are_finite(self) -> bool:
        return all(_are_finite(self._weights))

    def all_are_finite(self) -> bool:
        states = [list(optimizer.state.values()) for optimizer in self._training.optimizers]
        buffers = [buffer for name, buffer in self._buffers() if name not in self._exempt]
        return all(_are_finite(self._weights, _summable([states, buffers])))

    def check_round(self, programs: OptimizerPrograms, connection: Connection) -> None:
        """Raises ExchangeError (RX0701) if this worker's weights aren't finite in several rounds in a row."""
        if 0 <= (t := programs.t) - self._finite_at < ITERATIONS_BETWEEN_CHECKS:
            return
        if not any(group.path.numbers_of(OperationKind.START) for group in programs.lockstep_groups):
            return
        if self.weights_are_finite():
            self._finite_at, self._dropped = t, 0
            return
        self._dropped += 1
        if self._dropped == DROPPED_ROUNDS:
            connection.failures.report_not_finite(t)
            raise ExchangeError(
                "RX0701", f"the weights of rank {connection.groups.rank} were not finite in {DROPPED_ROUNDS} rounds in "
                "a row, so the workers have dropped the results of these rounds",
                f"resume from the last checkpoint; {REMEDY}; with a membership it would take over a healthy state",
            )  # fmt: skip

    def _buffers(self) -> Iterator[tuple[str, torch.Tensor]]:
        buffers = ((name, local_part(buffer)) for name, buffer in self._training.model.named_buffers())
        return ((name, buffer) for name, buffer in buffers if _is_summable(buffer))


def _is_summable(tensor: torch.Tensor) -> bool:
    return is_plain(tensor) and tensor.is_floating_point() and tensor.element_size() > 1


def plan_is_finite(state: Mapping[str, Any], training: TrainingObjects) -> bool:
    """Whether the saved state of a plan is finite. A GradScaler expects overflows in the results in flight."""
    is_scaled = training.scaler is not None and training.scaler.is_enabled()
    values = [value for key, value in state.items() if not (is_scaled and key.startswith(("buffer/", "saved/")))]
    return all(_are_finite(others=_summable(values)))


def has_nan(state: Any) -> bool:
    """Whether a tensor in the state of a user's object has a NaN. Infinity is usual for the best loss so far."""
    return any(map(math.isnan, _norms(others=_summable(state))))


def _summable(state: Any) -> list[torch.Tensor]:
    tensors = (local_part(leaf) for leaf in tree_leaves(state) if isinstance(leaf, torch.Tensor))
    return list(filter(_is_summable, tensors))


def can_drop_rounds(scheduled: ScheduledPlan) -> bool:
    """Whether the plan has states that can drop a round. With other plans the loss becomes NaN, as with DDP."""
    programs = (b.program for b in scheduled.manifest.bodies if b.program and b.replication != "replicated")
    return any(p.transfers and any(state.shape == Shape.TENSOR for state in p.states) for p in programs)


class GradientGuard:
    """With a membership, replaces each gradient that isn't finite by zeros before the plan or the optimizer reads it.

    With a GradScaler whose scale is at least 1, gradients are kept, so that it skips the step and lowers its scale.
    """

    def __init__(self, training: TrainingObjects) -> None:
        self._scaler = training.scaler
        self._flags: list[torch.Tensor] = []
        """For each gradient since the last call of `is_healthy`, whether it was finite."""
        self._faults, self._had_fault = 0, False

    def connect(self, values: FiniteValues, connection: Connection, name: str) -> None:
        """Use the engines of a new view. `name` is this worker's name in the log."""
        self._values, self._reducer, self._programs, self._name = values, connection.reducer, connection.programs, name
        self._sends_at_start = any(_sends_at_start(group.program) for group in self._programs.lockstep_groups)
        self._flags = []

    @property
    def _scaler_skips(self) -> bool:
        return self._scaler is not None and self._scaler.is_enabled() and self._reducer.scale >= 1

    def check_gradient(self, parameter: torch.Tensor) -> None:
        """Replace `.grad` by zeros if it isn't finite, without waiting for the GPU. Runs before the reducer's hook."""
        if parameter.grad is None or not is_plain(gradient := local_part(parameter.grad).detach()):
            return
        is_bounded = _is_bounded(gradient)
        if gradient.is_cpu and is_bounded:
            return
        self._flags.append(is_bounded)
        if not self._scaler_skips:
            gradient.masked_fill_(~is_bounded, 0)

    def is_healthy(self, has_stepped: bool) -> bool:
        """Return False if this worker needs the state of another worker. Called before and after the update.

        Raises ExchangeError (RX0701) if this worker has had too many faults.
        """
        flags, self._flags = self._flags, []
        if not _all(flags):
            if not self._values.all_are_finite():
                return self._request_handover()
            if not self._scaler_skips:
                if not self._faults:
                    logger.warning("%s has a gradient that isn't finite, and uses zeros instead", self._name)
                self._count_faults(1)
        if has_stepped and self._may_send() and not self._values.weights_are_finite():
            return self._request_handover()
        return True

    def end_iteration(self) -> None:
        if not self._had_fault:
            self._faults = max(self._faults - 1, 0)
        self._had_fault = False

    def _may_send(self) -> bool:
        """Whether a program may send values before the next gradients show whether the weights are finite."""
        groups = self._programs.lockstep_groups
        return self._sends_at_start or any(group.path.numbers_of(OperationKind.START) for group in groups)

    def _request_handover(self) -> bool:
        self._count_faults(FAULTS_PER_HANDOVER)
        logger.warning("%s has values that aren't finite, and asks for the state of another member", self._name)
        return False

    def _count_faults(self, count: int) -> None:
        self._faults, self._had_fault = self._faults + count, True
        if self._faults > MAX_FAULTS:
            raise ExchangeError("RX0701", f"{self._name} has values that aren't finite again and again", REMEDY)


def _sends_at_start(program: ProgramPlan) -> bool:
    """Whether an exchange may start before the end of backward(), in an iteration whose path is not chosen yet."""
    early = (
        operation for path in program.paths for operation in (*path.stage(Stage.START), *path.stage(Stage.BACKWARD))
    )
    return any(operation.kind == OperationKind.START for operation in early)
