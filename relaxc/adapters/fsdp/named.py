"""Attaches a named spec to a model of FSDP2 under `relaxc run`."""

from __future__ import annotations

import weakref
from collections.abc import Mapping
from typing import Any

import torch
from torch import nn
from torch._compile import _disable_dynamo
from torch.optim import Optimizer

from relaxc.adapters.fsdp.composable import expose_plan
from relaxc.adapters.loop.attacher import Attacher
from relaxc.adapters.loop.step_watchers import watch_steps
from relaxc.errors import ExchangeError
from relaxc.trace.graph import tensors_in
from relaxc.training.model.callbacks import weak_call
from relaxc.training.model.sharded_parameter import drop_gathered_weights
from relaxc.training.plan import Plan


class ShardedModel:
    """Attaches the plan to a model of FSDP, and decides which backward passes exchange.

    Each pass exchanges unless FSDP's own flags forbid it, with one exception. A chunked loss calls the last layer by
    itself, and runs this layer's backward pass first. The layer's gradient is exchanged in the model's backward pass.
    """

    def __init__(self, module: nn.Module, plan: Plan, arguments: Mapping[str, Any]) -> None:
        self._module = module
        self.attacher = Attacher(module, plan, arguments, advises=True)
        self.is_in_forward = self._awaits_backward = self._has_unsent_part = False
        weakref.finalize(self, watch_steps(weak_call(self._before_step)).remove)

    def before_forward(self, module: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        if module is self._module:
            if not self.attacher.is_current():
                drop_gathered_weights(module)
            self.attacher.before_training_pass(args, kwargs)
            self._set_sync(True)
            expose_plan(module, self.attacher.relaxed)
        self.is_in_forward = True

    @_disable_dynamo
    def after_forward(self) -> None:
        self.is_in_forward = False

    def before_method(self, module: nn.Module) -> None:
        """Run the plan's hook before a method other than `forward`, since FSDP gathers the weights next."""
        if module is self._module and (attachment := self.attacher.attachment) is not None:
            attachment.calls.before_model()

    def _set_sync(self, exchanges: bool) -> None:
        if (attachment := self.attacher.attachment) is not None:
            attachment.gradients.exchanges = exchanges

    @_disable_dynamo
    def watch_backward(self, module: nn.Module, output: Any) -> Any:
        """Return `output`, with hooks that tell a backward pass of the whole model from a pass of only a part."""
        tensors = [tensor for tensor in tensors_in(output) if tensor.grad_fn is not None]
        if module is self._module:
            self._awaits_backward = bool(tensors)
        for tensor in tensors:
            tensor.register_hook(self._model_backward if module is self._module else self._part_backward)  # type: ignore[no-untyped-call]
        return output

    def _part_backward(self, _gradient: torch.Tensor) -> None:
        if self._awaits_backward:
            self._has_unsent_part = True
            self._set_sync(False)

    def _model_backward(self, _gradient: torch.Tensor) -> None:
        self._awaits_backward = self._has_unsent_part = False
        self._set_sync(True)

    def _before_step(self, optimizer: Optimizer, _args: Any, _kwargs: Any) -> None:
        if self.attacher.updates_model(optimizer):
            self._awaits_backward = False
            has_unsent_part, self._has_unsent_part = self._has_unsent_part, False
            if has_unsent_part:
                raise ExchangeError(
                    "RX0613",
                    "optimizer.step() on gradients that were not exchanged: a backward pass has gone through "
                    "a part of the model, and none has gone through the last output of the whole model",
                    "call the whole model within torch.no_grad() if its output gets no gradient",
                )
