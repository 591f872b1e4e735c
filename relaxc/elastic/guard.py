"""`GradientGuard`: zeroes a worker's NaN or Inf gradients in elastic training, so that they don't spread."""

import math
from collections.abc import Sequence

import torch

from relaxc.base.log import logger
from relaxc.errors import ExchangeError
from relaxc.model.parameters import is_plain, local_shard
from relaxc.plan.enums import OperationKind, Stage
from relaxc.plan.manifest import ProgramPlan
from relaxc.worker.attach_results import CheckedModel, Connection
from relaxc.worker.bad_elements import zero_unless_finite
from relaxc.worker.checks.replica_checks import LARGEST_NORM, REMEDY, FiniteValues

MAX_FAULTS = 100
FAULTS_PER_STATE_TRANSFER = 25
"""A member ends if its count of faults exceeds `MAX_FAULTS`. An iteration with a bad gradient adds 1, and a good
iteration subtracts 1. Another member's bad gradient adds 0.5, so that this other member ends first. A state transfer
adds `FAULTS_PER_STATE_TRANSFER`, because all members stop for it."""


class GradientGuard:
    """Keeps bad gradients from the loop and the weights, and says if this worker needs another member's state.

    A gradient is bad if its norm is NaN or at least LARGEST_NORM. The step's other gradients may then be a spike.
    What is zeroed depends on the plan:

    - With local gradients, this worker zeroes all its gradients before the update.
    - If all gradients are averaged, the members must zero the same step. So the bad gradient is sent as NaN, and each
      member zeroes all means before backward() returns.
    - With any other plan, such a step would make the replicas differ. So only the bad gradient is zeroed.

    With a GradScaler whose scale is at least 1, gradients are kept, so that it skips the step and lowers its scale.
    """

    def __init__(self, checked: CheckedModel) -> None:
        self.values = FiniteValues(checked.training, checked.parameters.local)
        self._scaler, self._parameters = checked.training.scaler, checked.parameters.tensors
        self._manifest = checked.manifest
        self._flags: list[torch.Tensor] = []
        """For each gradient since the last call of `is_healthy`, whether it was finite."""
        self._bad_mean: torch.Tensor | None = None
        """The result of `zero_unless_finite` for the passes of this step."""
        self._faults = 0.0
        self._had_fault = False

    def connect(self, connection: Connection, name: str) -> None:
        """Use the engines of a new view. `name` is this worker's name in the log."""
        self._gradients = connection.gradients
        self._programs = connection.programs
        self._name = name
        self._sources = connection.sources
        self._averages_all = not self._manifest.has_local_gradients
        self._is_local = not (self._manifest.exchanges_gradients or self._programs.has_backward_stage)
        self._sends_at_start = any(_sends_at_start(group.program) for group in self._programs.lockstep_groups)
        self._flags, self._bad_mean = [], None

    @property
    def _scaler_skips(self) -> bool:
        return self._scaler is not None and self._scaler.is_enabled() and self._gradients.scale >= 1

    def check_gradient(self, parameter: torch.Tensor) -> None:
        """Overwrite `.grad` if it is bad, without waiting for the GPU. Runs before the plan gets it."""
        if parameter.grad is None or not is_plain(gradient := local_shard(parameter.grad).detach()):
            return
        is_bounded = _is_bounded(gradient)
        if gradient.is_cpu and is_bounded:
            return
        self._flags.append(is_bounded)
        if not self._scaler_skips:
            gradient.masked_fill_(~is_bounded, math.nan if self._averages_all else 0)

    def check_means(self) -> None:
        """At the end of a backward pass, zero all means if some member has sent NaN in this step."""
        if self._averages_all and not self._scaler_skips:
            means = [source.grad.data for source in self._sources if source.grad is not None and source.grad.numel()]
            self._bad_mean = zero_unless_finite(dict(enumerate(means)), self._bad_mean) if means else self._bad_mean

    def is_healthy(self, has_stepped: bool) -> bool:
        """Return False if this worker needs the state of another worker. Called before and after the update.

        Raises ExchangeError (RX0701) if this worker has had too many faults.
        """
        flags, bad_mean = self._flags, self._bad_mean
        self._flags, self._bad_mean = [], None
        if not _all(flags):
            if not self.values.all_are_finite():
                return self._request_state_transfer()
            if not self._scaler_skips:
                if not self._faults:
                    logger.warning("%s has a gradient that isn't finite, and uses zeros instead", self._name)
                self._count_faults(1)
                for parameter in self._parameters if self._is_local else ():
                    if parameter.grad is not None:
                        parameter.grad.zero_()
        elif bad_mean is not None and bad_mean != 0:
            if not self._faults:
                logger.warning("%s has received NaN or Inf in the mean gradient, and uses zeros instead", self._name)
            self._count_faults(0.5)
        if has_stepped and self._may_send() and not self.values.weights_are_finite():
            return self._request_state_transfer()
        return True

    def end_iteration(self) -> None:
        if not self._had_fault:
            self._faults = max(self._faults - 1, 0)
        self._had_fault = False

    def _may_send(self) -> bool:
        """Whether a program may send values before the next gradients show whether the weights are finite."""
        groups = self._programs.lockstep_groups
        return self._sends_at_start or any(group.path.indices_of(OperationKind.START) for group in groups)

    def _request_state_transfer(self) -> bool:
        self._count_faults(FAULTS_PER_STATE_TRANSFER)
        logger.warning("%s has values that aren't finite, and asks for the state of another member", self._name)
        return False

    def _count_faults(self, count: float) -> None:
        self._faults += count
        self._had_fault = True
        if self._faults > MAX_FAULTS:
            raise ExchangeError("RX0701", f"{self._name} has values that aren't finite again and again", REMEDY)


def _sends_at_start(program: ProgramPlan) -> bool:
    """Whether an exchange may start before the end of backward(), in an iteration whose path is not chosen yet."""
    stages = (path.stage(stage) for path in program.paths for stage in (Stage.START, Stage.BACKWARD))
    return any(operation.kind == OperationKind.START for stage in stages for operation in stage)


def _is_bounded(tensor: torch.Tensor) -> torch.Tensor:
    dtype = torch.float32 if tensor.dtype == torch.float16 else None
    bounded: torch.Tensor = torch.linalg.vector_norm(tensor.detach(), dtype=dtype) < LARGEST_NORM
    return bounded


def _all(flags: Sequence[torch.Tensor]) -> bool:
    """Whether all flags are true. The CPU waits once for a device."""
    on_device = [flag for flag in flags if not flag.is_cpu]
    return all(flag for flag in flags if flag.is_cpu) and (not on_device or bool(torch.stack(on_device).all()))
