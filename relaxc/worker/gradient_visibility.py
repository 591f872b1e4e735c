"""Lends the gradients to the kernels of a step, and hides from the optimizer those that it must not apply."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

import torch

from relaxc.base.torch_compat.sharded_parameter import local_gradient, set_local_gradient
from relaxc.build import native
from relaxc.model.training_objects import add_momentum_buffers
from relaxc.worker.attach_results import ConnectedPlan


class GradientVisibility:
    """Decides who sees `.grad` of the parameters during the step of an optimizer."""

    def __init__(self, plan: ConnectedPlan) -> None:
        self._sources = plan.connection.sources
        self._optimizers = plan.checked.training.optimizers
        self._hidden: dict[int, list[tuple[torch.Tensor, torch.Tensor | None]]] = {}
        """By optimizer, the gradients that its running step must not see."""

    @contextmanager
    def lent_to_kernels(self) -> Iterator[None]:
        """Within the block, let the kernels read and write `.grad` of the parameters."""
        lent = [local_gradient(source.parameter) for source in self._sources]
        for source, gradient in zip(self._sources, lent, strict=True):
            source.grad = gradient
        try:
            yield
        finally:
            for source, gradient in zip(self._sources, lent, strict=True):
                if source.grad is not gradient:
                    set_local_gradient(source.parameter, source.grad)
                source.grad = None

    def hide(self, index: int, sources: Sequence[native.GradientSource]) -> None:
        """Set `.grad` to None, so that optimizer `index` skips `sources`, as every optimizer of torch then does.

        A fused SGD also gets the momentum buffers that it would otherwise miss.
        """
        self.unhide(index)
        self._hidden[index] = [(source.parameter, source.parameter.grad) for source in sources]
        for source in sources:
            source.parameter.grad = None
        optimizer = self._optimizers[index]
        for group in optimizer.param_groups:
            if group.get("fused") and group.get("momentum") and len(optimizer.state) < len(self._sources):
                add_momentum_buffers(optimizer, group)

    def unhide(self, index: int) -> None:
        for parameter, gradient in self._hidden.pop(index, ()):
            parameter.grad = gradient
