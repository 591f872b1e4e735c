"""Handles the events of the training loop in a run whose workers come and go."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from socket import gethostname
from typing import Any

import torch
from torch import nn
from torch._compile import _disable_dynamo

from relaxc.elastic.member import wait_for_weights
from relaxc.elastic.protocol import Progress
from relaxc.errors import ExchangeError
from relaxc.training.attach_results import CheckedModel, Connection, ScheduledPlan
from relaxc.training.model.sharded_parameter import drop_gathered_weights
from relaxc.training.runner.misuse import Closure
from relaxc.training.runner.replica_checks import GradientGuard
from relaxc.training.setup.checks import AttachOptions
from relaxc.training.worker.iteration import Iteration, Phase

MAX_STEPS_PER_ITERATION = 100
"""The limit on steps of other optimizers before the last optimizer steps. The view can't change until then."""


def _unless_left_out(event: Callable[..., None]) -> Callable[..., None]:
    return lambda self, *args, **kwargs: self._run(partial(event, self, *args, **kwargs))


class ElasticIteration(Iteration):
    """Leaves an iteration out if an exchange in it can't complete, because a worker has failed or wants to join.

    The other events of this iteration then have no effect, and the optimizer gets no gradients. The next iteration
    begins with a new view: `change_view` connects the plan with the new members, and calls `connect`.

    An iteration ends with the step of the last optimizer that attach was given.
    """

    def __init__(
        self,
        checked: CheckedModel,
        options: AttachOptions,
        progress: Progress,
        change_view: Callable[[], None],
    ) -> None:
        super().__init__(checked, options, progress)
        assert options.membership is not None
        self._membership, self._change_view = options.membership, change_view
        self.guard = GradientGuard(checked.training)
        self._stepped: list[int] = []
        """The optimizers that have made a step in this iteration."""
        self._earlier_settings: dict[str, Any] | None = None
        """The settings that the next iteration restores, so that a scheduler doesn't count a left-out iteration."""

    def connect(self, scheduled: ScheduledPlan, connection: Connection) -> None:
        super().connect(scheduled, connection)
        self._failures, self._exchanges_gradients = connection.failures, scheduled.manifest.exchanges_gradients
        self.guard.connect(self.finite_values, connection, f"rank {connection.groups.rank} on {gethostname()}")

    @property
    def left_out(self) -> bool:
        return self._failures.view_ended

    def _run(self, event: Callable[..., Any], *arguments: Any) -> Any:
        """Call an event of the plan, unless this iteration is left out."""
        result = None
        if not self.left_out:
            with self._failures.collective():
                result = event(*arguments)
        if self.left_out:
            self._reducer.enabled = False  # backward() goes on without exchanges
        return result

    # --- forward

    @_disable_dynamo
    def pre_forward(self, model: nn.Module, *_: Any) -> None:
        self.enter_view()
        self._run(super().pre_forward, model)

    def pre_module_forward(self, *_: Any) -> None:
        if not (torch.compiler.is_compiling() or self.phase is Phase.FORWARD):
            self.enter_view()
            self._run(super().pre_module_forward)

    def enter_view(self) -> None:
        """Begin an iteration, in the next view if the current one has ended. Does nothing within an iteration."""
        self.finish_skipped_step()
        if self.phase is not Phase.BETWEEN or not torch.is_grad_enabled():
            return
        if self._stepped:
            self._check_steps()
        if self._earlier_settings is not None:
            self._training.set_settings(self._earlier_settings)
        if self._must_change_view():
            self._change_view()
        wait_for_weights(self._membership, self._change_view)
        if self._connection.pre_iteration_hook is not None:
            self._connection.pre_iteration_hook()
        self.phase, self._stepped, self._earlier_settings = Phase.OPEN, [], None
        self._membership.current.begun = self._progress.iterations + 1

    def _must_change_view(self) -> bool:
        return self.left_out or self._membership.change_requested

    def _check_steps(self) -> None:
        """Raises ExchangeError (RX0617) if an optimizer has made no step in this iteration.

        A worker that joins begins at the top of its loop, so the view must not change anywhere else.
        """
        if missing := set(range(len(self._training.optimizers))) - set(self._stepped):
            raise ExchangeError(
                "RX0617", f"optimizer {min(missing)} made no step in the last iteration of a run with a membership",
                "step all optimizers in each iteration, and give them to attach in the order of their steps",
            )  # fmt: skip

    complete_deferred = _unless_left_out(Iteration.complete_deferred)
    before_load = _unless_left_out(Iteration.before_load)
    settle_loads = _unless_left_out(Iteration.settle_loads)

    # --- backward and step

    pre_accumulate = _unless_left_out(Iteration.pre_accumulate)
    backward_done = _unless_left_out(Iteration.backward_done)
    _step_without_program = _unless_left_out(Iteration._step_without_program)  # noqa: SLF001 - of the base class

    def buckets_ready(self, count: int) -> bool:
        return bool(self._run(super().buckets_ready, count))

    def pre_step(self, number: int, closure: Closure | None) -> Closure | None:
        self._end_view_if_not_finite(has_stepped=False)
        replaced: Closure | None = self._run(super().pre_step, number, closure)
        if not self.left_out:
            return replaced
        if closure is not None:
            return self._hide_after(number, closure)
        self._hide_gradients(number)
        return None

    def _end_view_if_not_finite(self, has_stepped: bool) -> None:
        """End the view before this worker sends values that aren't finite. The next handover replaces them."""
        if not self.left_out and not self.guard.is_healthy(has_stepped):
            self._failures.end_view("values aren't finite")

    def _hide_gradients(self, number: int) -> None:
        self.passes.hide(number, self._sources if self.left_out else self.passes.not_for_optimizer(number))

    def _after_update(self, number: int) -> None:
        self.passes.unhide(number)
        self._end_view_if_not_finite(has_stepped=True)
        if self._exchanges_gradients and not self.left_out:
            self._progress.add_results(self._membership.view.number, 1)
        self._run(super()._after_update, number)

    def skipped_step(self, number: int) -> None:
        """Count a skipped step too, so that all workers have the same number of iterations."""
        self._end_view_if_not_finite(has_stepped=False)
        self._run(self._after_skip, number)
        if self.phase is not Phase.BETWEEN:
            self._finish_step(number)

    def _finish_step(self, number: int) -> None:
        self._stepped.append(number)
        if self.left_out and self._is_last(number):
            self._programs.show_result()
        if self.left_out and self._earlier_settings is None:
            self._earlier_settings = self._training.copy_settings()
        if not self._is_last(number) and len(self._stepped) > MAX_STEPS_PER_ITERATION:
            self._check_steps()
        super()._finish_step(number)

    def _end_iteration(self) -> None:
        self.guard.end_iteration()
        if self.left_out:
            self._membership.left_out_count += 1
        else:
            super()._end_iteration()
            self._membership.iteration = self._progress.iterations


class ShardedIteration(ElasticIteration):
    """Lets the shards of a replica agree on the end of a view.

    An exchange may complete on one shard and fail on another, and each shard notices the end of a view at a different
    moment. So the shards exchange a flag before a forward pass, after a backward pass, and before and after a step.

    A shard that decided alone would wait in a change of the members while the others wait for it in FSDP.
    """

    def connect(self, scheduled: ScheduledPlan, connection: Connection) -> None:
        super().connect(scheduled, connection)
        self._changes_view = False

    def _agree(self) -> None:
        """Share the end of the view, and decide whether the next iteration begins with a change of the members."""
        self._changes_view = self._membership.replica.any(super()._must_change_view())
        if self._changes_view:
            self._failures.share_end_of_view()
        if self.left_out:
            self._reducer.enabled = False

    def _must_change_view(self) -> bool:
        if self._changes_view:
            drop_gathered_weights(self._training.model)  # a handover may replace the weights
        return self._changes_view

    @_disable_dynamo
    def pre_forward(self, model: nn.Module, *_: Any) -> None:
        self._agree()
        super().pre_forward(model)

    def end_backward(self) -> None:
        """Give all shards gradients for the same parameters, over which `clip_grad_norm_` makes collective calls.

        A complete exchange brings gradients for the parameters that only other replicas have used. Unlike
        `backward_done`, this event also comes in a left-out iteration.
        """
        self._agree()
        if not self.left_out:
            return
        for source in self._sources:
            if source.grad is None:
                source.grad = torch.zeros_like(source.local)

    def pre_step(self, number: int, closure: Closure | None) -> Closure | None:
        if closure is not None:
            raise ExchangeError(
                "RX0742", "optimizer.step() has a closure, and the members of the run are sharded replicas",
                "call backward() first, and then step() without a closure",
            )  # fmt: skip
        super().pre_step(number, None)
        self._agree()
        if self.left_out:
            self._hide_gradients(number)
        return None

    def _finish_step(self, number: int) -> None:
        self._agree()
        super()._finish_step(number)
