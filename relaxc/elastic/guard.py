"""`GradientGuard`: zeroes a worker's NaN or Inf gradients in elastic training, so that they don't spread."""

import math
from collections.abc import Callable

import torch

from relaxc.base.log import logger
from relaxc.errors import ExchangeError
from relaxc.model.parameters import is_plain, local_shard
from relaxc.plan.enums import OperationKind, Stage
from relaxc.plan.manifest import PathPlan, ProgramPlan
from relaxc.worker.attach_results import CheckedModel, Connection, ScheduledPlan
from relaxc.worker.bad_elements import Gradients, zero_unless_finite
from relaxc.worker.checks.replica_checks import LARGEST_NORM, REMEDY, FiniteValues

MAX_FAULTS = 100
"""Stops a member that keeps producing bad values: it raises RX0701 when its count of faults exceeds this limit. An
iteration with a bad gradient adds 1, and a good iteration subtracts 1. A bad mean adds only 0.5, so that the member
that has caused it fails first."""
FAULTS_PER_STATE_TRANSFER = 25
"""A state transfer counts more, because all members stop for it."""


class GradientGuard:
    """Keeps bad gradients from the loop and the weights, and says if this worker needs another member's state.

    A gradient is bad if its norm is NaN or at least LARGEST_NORM. The step's other gradients may then be finite but far
    too large (a spike), so they are zeroed too.

    To stay identical, all members must discard the same averaged gradients, and some may have been sent already. So the
    bad gradient and all later ones are sent as NaN, and a member that finds NaN in a mean zeroes all its means.

    With a GradScaler whose scale is at least 1, gradients are kept, so that it skips the step and lowers its scale.
    """

    def __init__(self, checked: CheckedModel) -> None:
        self.values = FiniteValues(checked.training, checked.parameters.local)
        self._scaler, self._parameters = checked.training.scaler, checked.parameters.tensors
        self._is_good: torch.Tensor | None = None
        """Whether no gradient of this step was bad. On the CPU, it is None until one is."""
        self._bad_mean: torch.Tensor | None = None
        """The result of `zero_unless_finite` for the means of this step."""
        self._faults = 0.0
        self._had_fault = False

    def connect(self, scheduled: ScheduledPlan, connection: Connection, name: str) -> None:
        """Use the engines of a new view. `name` is this worker's name in the log."""
        self._gradients = connection.gradients
        self._programs = connection.programs
        self._name = name
        self._sources = connection.sources
        bodies = (scheduled.manifest.bodies[index] for index in scheduled.schedule.bodies)
        averaged = {p for p, b in zip(self._parameters, bodies, strict=True) if b.has_replicated_gradient or b.gradient}
        self._sent = averaged | self._with_path(lambda path: path.overlaps)
        """The parameters whose gradients may leave this worker during a backward pass."""
        self._exchanged = averaged | self._with_path(lambda path: bool(path.stage(Stage.BACKWARD)))
        """The parameters whose gradients may hold the result of an exchange after a backward pass."""
        self._sends_at_start = any(_sends_at_start(group.program) for group in self._programs.lockstep_groups)
        self._is_good = self._bad_mean = None

    def _with_path(self, test: Callable[[PathPlan], bool]) -> set[torch.Tensor]:
        """Return the parameters of the programs that have a path for which `test` is true."""
        groups = (group for group in self._programs.lockstep_groups if any(map(test, group.program.paths)))
        return {self._parameters[index] for group in groups for bucket in group.buckets for index in bucket.sources}

    @property
    def _scaler_skips(self) -> bool:
        return self._scaler is not None and self._scaler.is_enabled() and self._gradients.scale >= 1

    def mark_if_bad(self, parameter: torch.Tensor) -> None:
        """Overwrite `.grad` if it, or an earlier gradient of this step, is bad. Doesn't wait for the GPU."""
        if parameter.grad is None or not is_plain(gradient := local_shard(parameter.grad).detach()):
            return
        is_good = _is_bounded(gradient)
        if self._is_good is not None:
            is_good &= self._is_good.to(gradient.device)
        if gradient.is_cpu and is_good:
            return
        self._is_good = is_good
        if not self._scaler_skips:
            gradient.masked_fill_(~is_good, math.nan if parameter in self._sent else 0)

    def zero_unsent_if_bad(self) -> None:
        """At the end of a backward pass, zero the unsent gradients of a bad step, before a program reads them."""
        if self._is_good is not None and not self._scaler_skips:
            for gradient in self._of_pass(are_sent=False).values():
                gradient.masked_fill_(~self._is_good.to(gradient.device), 0)

    def zero_means_if_bad(self) -> None:
        """After the programs' part of a backward pass, zero the means if some member has sent NaN in this step."""
        if not self._scaler_skips and (means := self._of_pass(are_sent=True)):
            self._bad_mean = zero_unless_finite(means, self._bad_mean)

    def zero_with_other_shards(self, on_any_shard: Callable[[bool], bool]) -> None:
        """Before a step, zero this shard's gradients if any shard had a bad one. All shards must call this."""
        if not on_any_shard(not self._scaler_skips and (self._has_bad_gradient or bool(self._bad_mean))):
            return
        # The other members keep their means unless these had NaN, so this member must keep them too.
        kept = set() if on_any_shard(bool(self._bad_mean)) else self._exchanged
        for parameter in self._parameters:
            if parameter.grad is not None and parameter not in kept:
                parameter.grad.zero_()

    def _of_pass(self, are_sent: bool) -> Gradients:
        gradients = ((i, s.grad) for i, s in enumerate(self._sources) if (s.parameter in self._sent) == are_sent)
        return {index: g.data for index, g in gradients if g is not None and g.numel() and is_plain(g)}

    @property
    def _has_bad_gradient(self) -> bool:
        return self._is_good is not None and not self._is_good

    def is_healthy(self, has_stepped: bool) -> bool:
        """Return False if this worker needs the state of another worker. Called before and after the update.

        Raises ExchangeError (RX0701) if this worker has had too many faults.
        """
        has_bad_gradient, has_bad_mean = self._has_bad_gradient, bool(self._bad_mean)
        self._is_good = self._bad_mean = None
        if has_bad_gradient:
            if not self.values.all_are_finite():
                return self._request_state_transfer()
            if not self._scaler_skips:
                if not self._faults:
                    logger.warning("%s has a gradient that isn't finite, and uses zeros instead", self._name)
                self._count_faults(1)
        elif has_bad_mean:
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
