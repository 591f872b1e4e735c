"""Notices a step that the loop itself skips, for example because the norm of the gradients isn't finite.

With DDP all workers see the same norm, and skip together. With local gradients one worker may skip alone, while the
others wait for its part of the step's exchanges.
"""

from __future__ import annotations

import weakref

import torch
from torch.utils.hooks import RemovableHandle

from relaxc.build import native
from relaxc.runtime.execution.plan_programs import PlanPrograms


class UnusedPass:
    """Watches whether the loop drops the gradients of the last backward pass outside no_sync() before any step.

    A step of another model counts too. In a GAN, the discriminator hasn't skipped a step when the generator steps.
    """

    def __init__(self, programs: PlanPrograms) -> None:
        self._programs = programs.per_optimizer
        has_exchanges = any(group.program.transfers for group in programs.lockstep_groups)
        self._sources = [source for each in self._programs for source in each.sources] if has_exchanges else []
        self._sample: tuple[native.GradientSource, int] | None = None
        """A parameter that has got a gradient from the pass, and the version counter of this gradient."""
        self._hook: RemovableHandle | None = None
        self._dropped_late: list[bool] = []
        """Whether the hook found `.grad` cleared. The hook refers only to this list, so it keeps no plan alive."""

    def backward_done(self) -> None:
        self.forget()
        self._sample = next(((s, _version(g)) for s in self._sources if (g := s.grad) is not None), None)

    def forget(self) -> None:
        if self._hook is not None:
            self._hook.remove()
        self._sample, self._hook, self._dropped_late = None, None, []

    def is_dropped(self) -> bool:
        """Whether the loop has set the gradients to None or to zero. Gradients that were zero anyway don't count."""
        if self._sample is None or torch._C._current_graph_task_id() != -1:  # noqa: SLF001 - there is no public name
            return False
        source, version = self._sample
        if source.grad is not None and _version(source.grad) == version:
            return False
        return not any(_has_gradient(source.grad) for source in self._sources) and self._weights_are_unchanged()

    def watch_next_pass(self) -> None:
        """Prepare `was_dropped_late`. Called in a training forward that finds the gradients still there."""
        if self._sample is None or self._hook is not None:
            return
        parameters = (s.parameter for s in self._sources if s.parameter.requires_grad and _has_gradient(s.grad))
        if (parameter := next(parameters, None)) is not None:
            answers, reference = self._dropped_late, weakref.ref(parameter)
            self._hook = parameter.register_hook(  # type: ignore[no-untyped-call]
                lambda _: answers.append(not _has_gradient(getattr(reference(), "grad", None)))
            )

    def was_dropped_late(self) -> bool:
        """Whether zero_grad() came between the forward pass and the backward pass that has just ended."""
        return any(self._dropped_late) and self._weights_are_unchanged()

    def _weights_are_unchanged(self) -> bool:
        """Whether the loop has not used the gradients to change weights, as SAM does. Such a change raises RX0620."""
        return not any(each.changed_since_backward for each in self._programs)


def _has_gradient(gradient: torch.Tensor | None) -> bool:
    return gradient is not None and bool(gradient.any())


def _version(gradient: torch.Tensor) -> int:
    return gradient._version  # noqa: SLF001 - there is no public name
