"""Detects a step that the loop has skipped, by watching a gradient from the end of a backward pass to the step.

With local gradients one worker may drop its gradients and skip the step alone, for example because their norm is
large. The other workers then wait for its part of the step's exchanges, so `SkipDetector` reports the skip.
"""

import weakref
from typing import NamedTuple

import torch

from relaxc.base.log import warn_once
from relaxc.base.torch_compat.callbacks import NO_PASS, current_pass, queue_last
from relaxc.base.torch_compat.objects import never_compiled
from relaxc.base.torch_compat.sharded_parameter import local_gradient, local_shard
from relaxc.model.parameters import change_mark
from relaxc.plan.manifest import Manifest
from relaxc.worker.attach_results import ConnectedPlan

UNCAPPED_FEEDBACK = (
    "two backward passes have exchanged their gradients without a step between them. If the loop drops the gradients "
    "of a pass, the spec's error feedback still applies their quantization error. Run such a pass within no_sync(), "
    "or take a spec with `feedback = capped`, such as four_bits"
)


class UnusedGradient(NamedTuple):
    """The gradient of one parameter, as a backward pass has left it."""

    parameter: torch.Tensor
    gradient: weakref.ref[torch.Tensor]
    """The local shard of the gradient. `model.to()` would fail if the DTensor itself had a weak reference."""
    mark: object


class SkipDetector:
    """Notices a backward pass that no step follows."""

    def __init__(self, plan: ConnectedPlan) -> None:
        self._optimizers = plan.checked.training.optimizers
        self._programs = programs = plan.connection.programs
        has_exchanges = any(group.program.transfers for group in programs.lockstep_groups)
        self._awaited = [s.parameter for each in programs.per_optimizer for s in each.sources] if has_exchanges else []
        """The parameters for whose steps other workers may wait."""
        self._unused: UnusedGradient | None = None
        """The gradient of one of `_awaited`, after a pass that no step has followed."""
        self.has_changed_state = False
        """Whether a backward pass has changed the state of the plan, and no step has followed."""
        self.passes_since_step = 0
        """The passes outside of no_sync() since the last step of the model's own optimizers."""
        self._has_uncapped_feedback = _has_uncapped_feedback(plan.scheduled.manifest)

    def after_backward(self, has_exchanged: bool) -> None:
        self.has_changed_state = has_exchanged
        self.passes_since_step += 1
        if self.passes_since_step == 2 and self._optimizers and self._has_uncapped_feedback:
            warn_once(UNCAPPED_FEEDBACK)
        self._note_gradient()
        if self._unused is not None and current_pass() != NO_PASS:
            queue_last(self._note_gradient)  # DDP writes `.grad` once more, which must not look like zero_grad().

    @never_compiled
    def _note_gradient(self) -> None:
        gradients = ((p, p.grad) for p in self._awaited if p.grad is not None)
        unused = (UnusedGradient(p, weakref.ref(local_shard(g)), change_mark(g)) for p, g in gradients)
        self._unused = next(unused, None)

    @property
    def awaits_step(self) -> bool:
        """Whether neither a step of any optimizer nor a skip has followed the last pass outside no_sync()."""
        return self._unused is not None

    def has_skipped(self) -> bool:
        """Between two passes, whether the loop has cleared the gradients of the last pass without using them."""
        unused = self._unused
        if unused is None or change_mark(unused.parameter.grad) == unused.mark or not self._may_skip():
            return False
        return not any(g is not None and bool(g.any()) for g in map(local_gradient, self._awaited))

    def has_skipped_late(self) -> bool:
        """At the end of a pass, whether the loop has called zero_grad() between this forward and backward pass."""
        unused = self._unused
        if unused is None or unused.gradient() is local_gradient(unused.parameter):
            return False
        return self._may_skip()

    def _may_skip(self) -> bool:
        """Whether a dropped pass counts as a skipped step.

        A program that runs in backward() repeats its stage or raises an error. If the weights have changed, the loop
        has used the gradients without a step, as SAM does.
        """
        has_changed = any(programs.write_detector.changed_since_backward for programs in self._programs.per_optimizer)
        return not (self._programs.has_backward_stage or has_changed)

    def expect_no_step(self) -> None:
        """Don't report a skipped step for the last pass. In a GAN, a pass of the critic may serve the generator."""
        self._unused = None
        self.has_changed_state = False


def _has_uncapped_feedback(manifest: Manifest) -> bool:
    """Whether a backward pass adds to residuals whose size has no limit."""
    exchanges = (exchange for body in manifest.bodies if body.has_replicated_gradient for exchange in body.exchanges)
    return any(e.feedback != "none" and not e.is_capped and e.codec for e in exchanges)
