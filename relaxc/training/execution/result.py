"""Puts the result of a program into the model between two iterations, and this worker's own weights back for training.

Generated kernels swap the two, and relaxc/reference/swap.py defines how. The host waits for a device only with offload.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import nullcontext
from dataclasses import replace
from itertools import compress
from operator import attrgetter

import torch

from relaxc.build import native
from relaxc.errors import ModelError
from relaxc.kinds import OperationKind, ResultPlan
from relaxc.manifest import BodyPlan, Operand, ProgramPlan, predicates_of
from relaxc.training.exchange.buffers import allocate, release
from relaxc.training.exchange.kernel_calls import BoundBucket, swap_call
from relaxc.training.execution.lockstep_group import LockstepGroup
from relaxc.training.model.parameters import flat_view

TYPE_AND_DEVICE = attrgetter("dtype", "device")
NOTICEABLE_STEPS = 4
NOTICEABLE_SHARE = 0.05
"""A result is old if it lacks more than NOTICEABLE_STEPS steps, and more than this share of all steps."""


class BucketResult:
    """The result of one bucket. Flat tensors have the layout of the bucket's states, and are on their device."""

    def __init__(self, bucket: BoundBucket, plan: ResultPlan) -> None:
        swap = bucket.bucket.swap(offloads=bucket.offloaded is not None)
        assert swap is not None
        self.bucket = bucket
        self.plan = plan
        self._has_copy = swap.has_copy
        self.follows_each_step = swap.follows_each_step(offloads=bucket.offloaded is not None)
        self.is_shown = False
        self.sizes = [p.elements for p in bucket.members]
        self._weights = [bucket.sources[p.number].local for p in bucket.members]
        self._types = list(map(TYPE_AND_DEVICE, self._weights))
        state = bucket.memory.states[self.plan.state]
        self._state = state.tensor
        self._copy = release(self._state.new_empty(sum(self.sizes) if swap.has_copy else 0, dtype=self._types[0][0]))
        """The own weights. The tensor has memory only while the result is shown."""
        copy = replace(state, tensor=self._copy)
        self._show = swap_call(bucket, swap.show, copy)
        self._hide = swap_call(bucket, swap.hide, copy)
        self._lost: torch.Tensor | None = None
        """The rounding error of a swap without a copy. Only weights that the script has edited have such an error."""

    def show(self, may_be_edited: bool) -> None:
        """Put the result into the model. `may_be_edited` says that the script may have changed the own weights."""
        if self._has_copy:
            allocate(self._copy)
        elif may_be_edited:
            lost = self._copy_of_weights()
            lost.sub_((lost - self._state).add_(self._state))
            self._lost = lost if lost.any() else None
        self._run(self._show)
        self.is_shown = True

    def hide(self) -> None:
        """Put the own weights back, plus the changes that the script has made to the result."""
        self._run(self._hide)
        if self._lost is not None:
            torch._foreach_add_(self._flat_weights(), torch.split(self._lost.to(self._weights[0].device), self.sizes))
        self.forget()

    def forget(self) -> None:
        """Let the weights in the model be the own weights. The caller writes the states anew."""
        self.is_shown = False
        self._lost = None
        if self._has_copy:
            release(self._copy)

    def own_weights(self) -> torch.Tensor:
        """Return the own weights as a flat tensor, while the result is shown. It is valid until `hide` or `forget`."""
        return self._copy if self._has_copy else self._copy_of_weights().add_(self._state)

    def load(self, own: torch.Tensor) -> None:
        """Load the own weights of a checkpoint that was saved with the result shown. Load the states first."""
        if self._has_copy:
            allocate(self._copy)
            self._copy.copy_(own)
        elif not self.plan.is_lead:
            torch.sub(own.to(self._state), self._state, out=self._state)
        self.is_shown = True
        self._lost = None

    def states_in_model(self) -> dict[int, torch.Tensor]:
        """Return the values of the result's state by parameter, if only the model has them at the moment."""
        if self._has_copy or self.plan.is_lead or not self.is_shown:
            return {}
        return {p.number: weight for p, weight in zip(self.bucket.members, self._flat_weights(), strict=True)}

    def _run(self, call: native.Call) -> None:
        """Run a kernel. Raises ModelError (RX0409) if the weights no longer suit it, as after `model.cpu()`."""
        if list(map(TYPE_AND_DEVICE, self._weights)) != self._types:
            raise ModelError(
                "RX0409",
                "the model was moved or converted to another dtype after training began",
                "convert the model (to(), half()) before training begins, or convert a copy of the model",
            )
        with nullcontext() if self.bucket.offloaded is None else self.bucket.offloaded.weights_on_host():
            self.bucket.engine.run([call], 0, [])

    def _flat_weights(self) -> list[torch.Tensor]:
        """Return a flat view of each parameter. A write to a view doesn't count as a change by the script."""
        return [flat_view(weight) for weight in self._weights]

    def _copy_of_weights(self) -> torch.Tensor:
        return torch.cat([weight.to(self.bucket.device) for weight in self._flat_weights()])


class Result:
    """The result of one optimizer's parameters. It is false if their programs have no result."""

    def __init__(self, groups: Sequence[LockstepGroup], bodies: Sequence[BodyPlan]) -> None:
        plans = {g: plan for g in groups if (plan := bodies[g.buckets[0].bucket.body].result) is not None}
        self.buckets = [BucketResult(bucket, plan) for group, plan in plans.items() for bucket in group.buckets]
        self.is_due = False
        """Whether the model is to hold the result as soon as the weights are complete."""
        self._delays = {group: _delays_of_writes(group.program, plan.state) for group, plan in plans.items()}
        self._ages = dict.fromkeys(plans, 0)
        """By lockstep group, the number of steps that its result lacks."""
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
        for group, delays in self._delays.items():
            self._ages[group] = delays.get(group.path.predicate_values, self._ages[group] + 1)
            self._has_exchanged = self._has_exchanged or group.starts_exchange

    def missing_steps(self, steps: int) -> int:
        """Return how many steps the result lacks, or 0 if they are no noticeable part of the run's `steps`."""
        age = max(self._ages.values(), default=0)
        is_untrained = age == steps and not self._has_exchanged
        return age if is_untrained or age > max(NOTICEABLE_STEPS, NOTICEABLE_SHARE * steps) else 0


def _delays_of_writes(program: ProgramPlan, state: str) -> dict[tuple[bool, ...], int]:
    """Return the paths that write a state, each with the number of steps since the exchange that it applies started."""
    kernels = {n for n, kernel in enumerate(program.fused_kernels) if Operand.state(state) in kernel.writes}
    delays = [predicate.delay for predicate in predicates_of(program.control)]
    return {
        path.predicate_values: max([0, *compress(delays, path.predicate_values)])
        for path in program.paths
        if kernels.intersection(path.numbers_of(OperationKind.COMPUTE))
    }
