"""Distinguishes a backward pass through a whole FSDP2 model from a pass through only a part of the model."""

import weakref
from abc import ABC, abstractmethod
from typing import Any

import torch
from torch import nn

from relaxc.base.torch_compat.objects import never_compiled
from relaxc.model.trace.graph import tensors_in


class ShardedPasses(ABC):
    """Decides in which backward passes a plan exchanges. patch.py reports the calls of the modules.

    Each pass exchanges unless FSDP's own flags forbid it, with one exception. A chunked loss calls the last layer by
    itself, and runs this layer's backward pass first. The plan waits for the backward pass of the whole model.
    """

    def __init__(self, module: nn.Module) -> None:
        self._outermost = weakref.ref(module)
        self.is_in_forward = self._awaits_backward = self._has_unsent_part = False

    @abstractmethod
    def _set_sync(self, exchanges: bool) -> None:
        """Say whether the plan exchanges in the backward pass that begins."""

    def before_forward(self, module: nn.Module, _args: tuple[Any, ...], _kwargs: dict[str, Any]) -> None:
        if module is self._outermost():
            self._set_sync(True)
        self.is_in_forward = True

    def before_method(self, module: nn.Module) -> None:  # noqa: B027 - only a named spec needs it
        """Called after `before_forward`, if the script calls a method other than `forward`."""

    @never_compiled
    def after_forward(self) -> None:
        self.is_in_forward = False

    @never_compiled
    def watch_backward(self, module: nn.Module, output: Any) -> Any:
        """Return `output`, with hooks that report its backward pass."""
        tensors = [tensor for tensor in tensors_in(output) if tensor.grad_fn is not None]
        if is_whole := module is self._outermost():
            self._awaits_backward = bool(tensors)
        for tensor in tensors:
            tensor.register_hook(self._model_backward if is_whole else self._part_backward)  # type: ignore[no-untyped-call]
        return output

    def _part_backward(self, _gradient: torch.Tensor) -> None:
        if self._awaits_backward:
            self._has_unsent_part = True
            self._set_sync(False)

    def _model_backward(self, _gradient: torch.Tensor) -> None:
        self._awaits_backward = self._has_unsent_part = False
        self._set_sync(True)
