"""Makes all shards of a replica leave out the same iterations, in a run whose workers come and go."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import nn
from torch._compile import _disable_dynamo

from relaxc.errors import ExchangeError
from relaxc.runtime.attach_results import Connection, ScheduledPlan
from relaxc.runtime.loop.elastic_iteration import ElasticIteration
from relaxc.runtime.loop.iteration import Closure
from relaxc.runtime.model.sharded_parameter import drop_gathered_weights


class ShardedIteration(ElasticIteration):
    """Lets the shards of a replica agree on the end of a view.

    An exchange may complete on one shard and fail on another, and each shard notices the end of a view at a different
    moment. So the shards exchange a flag before a forward pass, after a backward pass, and before and after a step.

    A shard that decided alone would wait in a change of the members while the others wait for it in FSDP.
    """

    def connect(self, scheduled: ScheduledPlan, connection: Connection) -> None:
        super().connect(scheduled, connection)
        self._changes_view = self._is_in_backward = False

    def _agree(self) -> None:
        """Share the end of the view, and decide whether the next iteration begins with a change of the members."""
        self._changes_view = self._membership.replica.any(super()._must_change_view())
        if self._changes_view:
            self._failures.share_end_of_view()
        if self.left_out:
            self._reducer.enabled = False

    def _must_change_view(self) -> bool:
        if self._changes_view:
            drop_gathered_weights(self._model)  # a handover may replace the weights
        return self._changes_view

    @_disable_dynamo
    def pre_forward(self, module: nn.Module) -> None:
        self._is_in_backward = False  # an exception may have ended the last backward pass
        self._agree()
        super().pre_forward(module)

    def gradient_ready(self, _parameter: torch.Tensor) -> None:
        """Schedule `_end_backward`. Unlike the reducer's hooks, this hook also runs in a left-out iteration."""
        if not self._is_in_backward:
            self._is_in_backward = True
            _after_backward(lambda: _after_backward(self._end_backward))  # twice, to come after the reducer

    def _end_backward(self) -> None:
        """Give all shards gradients for the same parameters, over which `clip_grad_norm_` makes collective calls.

        A complete exchange brings gradients for the parameters that only other replicas have used.
        """
        self._is_in_backward = False
        self._agree()
        if not self.left_out:
            return
        for source in self._sources:
            if source.grad is None:
                source.grad = torch.zeros_like(source.local)

    def pre_step(self, number: int, optimizer: torch.optim.Optimizer, closure: Closure | None) -> Closure | None:
        if closure is not None:
            raise ExchangeError(
                "RX0742", "optimizer.step() has a closure, and the members of the run are sharded replicas",
                "call backward() first, and then step() without a closure",
            )  # fmt: skip
        super().pre_step(number, optimizer, None)
        self._agree()
        if self.left_out:
            self._hide_gradients(number, optimizer)
        return None

    def _finish_step(self, number: int) -> None:
        self._agree()
        super()._finish_step(number)


def _after_backward(callback: Callable[[], Any]) -> None:
    torch.autograd.Variable._execution_engine.queue_callback(callback)  # noqa: SLF001 - as FSDP does
