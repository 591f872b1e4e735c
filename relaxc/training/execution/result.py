"""Puts the result of a program into the model between two iterations, and this worker's own weights back for training.

The host waits for a device only with offload. The weights are written through `.data`, so these writes don't count as
changes by the script.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence

import torch

from relaxc.kinds import OperationKind, ResultPlan
from relaxc.manifest import BodyPlan, Operand
from relaxc.training.exchange.kernel_calls import BoundBucket
from relaxc.training.execution.lockstep_group import LockstepGroup

NOTICEABLE_STEPS = 4
NOTICEABLE_SHARE = 0.05
"""A result is old if it lacks more than NOTICEABLE_STEPS steps, and more than this share of all steps."""


class BucketResult(ABC):
    """The result of one bucket. Flat tensors have the layout of the bucket's states."""

    def __init__(self, bucket: BoundBucket, plan: ResultPlan) -> None:
        self.bucket, self.plan = bucket, plan
        self.weights = [bucket.sources[p.number].local for p in bucket.members]
        self.sizes = [p.elements for p in bucket.members]
        self._state = bucket.memory.states[plan.state].tensor
        self._views: list[torch.Tensor] = []
        self.is_shown = False
        self.follows_each_step = bucket.offloaded is None
        """Whether each step shows the result. With offload, that would copy all weights in both directions."""

    @abstractmethod
    def show(self, may_be_edited: bool) -> None:
        """Put the result into the model. `may_be_edited` says that the script may have changed the own weights."""

    @abstractmethod
    def hide(self) -> None:
        """Put the own weights back, plus the changes that the script has made to the result.

        For example, the result is 1.2, and the own weights of ranks 0 and 1 are 1.1 and 1.3. If the script clamps the
        result to 1.0, the ranks train on with 0.9 and 1.1.
        """

    @abstractmethod
    def own_weights(self) -> torch.Tensor:
        """Return the own weights as a flat tensor, while the result is shown."""

    @abstractmethod
    def load(self, own: torch.Tensor) -> None:
        """Take the own weights of a checkpoint that was saved while the result was shown. The states are loaded."""

    def forget(self) -> None:
        """Let the weights in the model be the own weights. The caller writes the states anew."""
        self.is_shown = False

    def states_in_model(self) -> dict[int, torch.Tensor]:
        """Return the values of the result's state by parameter, if only the model has them at the moment."""
        return {}

    def _flat_weights(self) -> list[torch.Tensor]:
        """Return a flat view of each parameter. The views are reused until the script assigns to `.data`."""
        if list(map(torch.Tensor.data_ptr, self.weights)) != list(map(torch.Tensor.data_ptr, self._views)):
            self._views = [w.data.as_strided((n,), (1,)) for w, n in zip(self.weights, self.sizes, strict=True)]
        return self._views

    def _copy_of_weights(self) -> torch.Tensor:
        return torch.cat([weight.to(self.bucket.device) for weight in self._flat_weights()])


class ResultWithCopy(BucketResult):
    """Keeps the own weights in a copy, on the device of the states."""

    _own: torch.Tensor

    def show(self, may_be_edited: bool) -> None:
        self.load(self._copy_of_weights())
        torch._foreach_copy_(self._flat_weights(), self._value())

    def hide(self) -> None:
        weights = self._flat_weights()
        changes = [weight.to(self.bucket.device) for weight in weights]  # the weights' own memory, unless offloaded
        torch._foreach_sub_(changes, self._value())
        for name in self.plan.copies:
            state = self.bucket.memory.states[name].tensor
            torch._foreach_add_(torch.split(state, self.sizes), changes)
        torch._foreach_add_(changes, torch.split(self._own, self.sizes))
        if self.bucket.offloaded is not None:
            torch._foreach_copy_(weights, changes)
        self.forget()

    def own_weights(self) -> torch.Tensor:
        return self._own

    def load(self, own: torch.Tensor) -> None:
        self._own, self.is_shown = own.to(self.bucket.device, self.weights[0].dtype), True

    def forget(self) -> None:
        self._own, self.is_shown = self._state.new_empty(0), False

    def _value(self) -> tuple[torch.Tensor, ...]:
        """Return the result of each parameter, with the dtype of the weights."""
        value = self._own - self._state if self.plan.is_lead else self._state
        return torch.split(value.to(self._own.dtype), self.sizes)


class ResultInPlace(BucketResult):
    """Needs no copy: while the model holds the result, the memory of the state holds the own weights minus the result.

    A lead is this difference already. Any other state is the result itself. For example, the own weight is 1.3 and the
    state is 1.2. While the result is shown, the model holds 1.2, and the memory of the state holds 0.1.
    """

    def __init__(self, bucket: BoundBucket, plan: ResultPlan) -> None:
        super().__init__(bucket, plan)
        self._parts = torch.split(self._state, self.sizes)
        self.follows_each_step = True  # its kernels need the weights in each step anyway
        self._lost: torch.Tensor | None = None
        """The rounding error of the difference. Only weights that the script has edited have such an error."""

    def show(self, may_be_edited: bool) -> None:
        self._lost = None
        if may_be_edited:
            lost = self._copy_of_weights()
            lost.sub_((lost - self._state).add_(self._state))
            self._lost = lost if lost.any() else None
        weights = self._flat_weights()
        if self.plan.is_lead:
            torch._foreach_sub_(weights, self._parts)
        else:
            own = self._copy_of_weights() if self.bucket.offloaded else torch.cat(weights)
            difference = own.sub_(self._state)
            torch._foreach_copy_(weights, self._parts)
            self._state.copy_(difference)
        self.is_shown = True

    def hide(self) -> None:
        weights = self._flat_weights()
        if self.plan.is_lead:
            torch._foreach_add_(weights, self._parts)
        else:
            result = self._copy_of_weights() if self.bucket.offloaded else torch.cat(weights)
            self._state.add_(result)
            torch._foreach_copy_(weights, self._parts)
            self._state.copy_(result)
        if self._lost is not None:
            torch._foreach_add_(weights, torch.split(self._lost.to(self.weights[0].device), self.sizes))
        self.is_shown, self._lost = False, None

    def own_weights(self) -> torch.Tensor:
        return self._copy_of_weights().add_(self._state)

    def load(self, own: torch.Tensor) -> None:
        if not self.plan.is_lead:
            torch.sub(own.to(self._state), self._state, out=self._state)
        self.is_shown, self._lost = True, None

    def states_in_model(self) -> dict[int, torch.Tensor]:
        if self.plan.is_lead or not self.is_shown:
            return {}
        return {p.number: weight for p, weight in zip(self.bucket.members, self._flat_weights(), strict=True)}


def _result_of(bucket: BoundBucket, plan: ResultPlan) -> BucketResult:
    # With offload a lead is seldom shown, so the script may have edited the own weights since they were rounded.
    needs_copy = plan.needs_copy(bucket.dtype) or (plan.is_lead and bucket.offloaded is not None)
    return ResultWithCopy(bucket, plan) if needs_copy else ResultInPlace(bucket, plan)


class Result:
    """The result of one optimizer's parameters. It is false if their programs have no result."""

    def __init__(self, groups: Sequence[LockstepGroup], bodies: Sequence[BodyPlan]) -> None:
        plans = {g: plan for g in groups if (plan := bodies[g.buckets[0].bucket.body].result) is not None}
        self.buckets = [_result_of(bucket, plan) for group, plan in plans.items() for bucket in group.buckets]
        self.is_due = False
        """Whether the model is to hold the result as soon as the weights are complete."""
        self._changing_paths = {group: _paths_that_write(group, plan.state) for group, plan in plans.items()}
        self._ages = dict.fromkeys(plans, 0)
        """By lockstep group, the steps since its result last changed."""
        self._has_exchanged = False

    def __bool__(self) -> bool:
        return bool(self.buckets)

    @property
    def is_shown(self) -> bool:
        return bool(self.buckets) and self.buckets[0].is_shown

    def show_if_due(self, may_be_edited: bool) -> None:
        for bucket in self.buckets:
            if self.is_due and not bucket.is_shown:
                bucket.show(may_be_edited)

    def hide(self, keep_leads: bool = False) -> None:
        self.is_due = False
        for bucket in self.buckets:
            if bucket.is_shown and not (keep_leads and bucket.plan.is_lead):
                bucket.hide()

    def forget(self) -> None:
        """Forget the own weights. The weights in the model were loaded, and take their place."""
        self.is_due, self._ages = False, dict.fromkeys(self._ages, 0)
        for bucket in self.buckets:
            bucket.forget()

    def count_step(self) -> None:
        for group, paths in self._changing_paths.items():
            self._ages[group] = 0 if group.path.predicate_values in paths else self._ages[group] + 1
            self._has_exchanged = self._has_exchanged or group.starts_exchange

    @property
    def missing_steps(self) -> int:
        """The number of steps that the result lacks, or 0 if they are no noticeable part of the run."""
        age, steps = max(((age, group.t) for group, age in self._ages.items()), default=(0, 0))
        is_untrained = age == steps and not self._has_exchanged
        return age if is_untrained or age > max(NOTICEABLE_STEPS, NOTICEABLE_SHARE * steps) else 0


def _paths_that_write(group: LockstepGroup, state: str) -> set[tuple[bool, ...]]:
    kernels = {n for n, kernel in enumerate(group.program.fused_kernels) if Operand.state(state) in kernel.writes}
    writing = (path for path in group.program.paths if kernels.intersection(path.numbers_of(OperationKind.COMPUTE)))
    return {path.predicate_values for path in writing}
