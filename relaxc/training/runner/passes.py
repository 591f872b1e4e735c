"""Handles a backward pass that no step follows, because the loop accumulates its gradients or drops them.

In DistributedDataParallel a pass only replaces `.grad` by its mean over all workers. With a plan, a pass also changes
the residuals. If the loop drops `.grad`, the residuals return to their values from the beginning of the iteration.

A spec that delays gradients, or computes something else from them, needs a step after each pass outside of no_sync().
A further pass raises an error, since autograd would add to a gradient that is not the mean of the earlier pass.

With local gradients one worker may drop its gradients and skip the step alone, for example because their norm is
large. The other workers then wait for its part of the step's exchanges, so `Passes` reports the skip.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import torch

from relaxc.build import native
from relaxc.kinds import OperationKind, Stage
from relaxc.training.attach_results import Connection, ScheduledPlan
from relaxc.training.exchange.buffers import HOST
from relaxc.training.exchange.kernel_calls import BoundBucket
from relaxc.training.execution.plan_programs import pass_without_step
from relaxc.training.model.callbacks import NO_PASS, current_pass
from relaxc.training.model.parameters import change_mark
from relaxc.training.model.training_objects import TrainingObjects, add_momentum_buffers, parameters_of

STEPS_WITH_COPIES = 100
"""For this many steps after a dropped pass, each iteration begins with a copy of the residuals."""
NO_OPTIMIZER = -1


class Passes:
    """Follows the passes for the parameters of each optimizer, since two optimizers may step after different passes."""

    def __init__(self, training: TrainingObjects, scheduled: ScheduledPlan, connection: Connection) -> None:
        self._reducer = connection.reducer
        self._sources = connection.sources
        self._optimizers = training.optimizers
        self._owners = [group.optimizer for group in scheduled.optimizer_groups]
        gradients = {n: OptimizerGradients(n, scheduled, connection) for n in sorted(set(self._owners))}
        self._by_owner = {number: owned for number, owned in gradients.items() if owned.parameters}
        self.all = list(self._by_owner.values())
        owner_of = dict(zip(map(id, scheduled.parameters.tensors), self._owners, strict=True))
        stepped = [{NO_OPTIMIZER, *(owner_of.get(id(p)) for p in parameters_of(o))} for o in training.optimizers]
        self._stepped_by = [[owned for n, owned in self._by_owner.items() if n in owners] for owners in stepped]
        self._programs = connection.programs.per_optimizer
        self._for_optimizer = connection.programs.for_optimizer
        has_exchanges = any(group.program.transfers for group in connection.programs.lockstep_groups)
        self._awaited = [source for each in self._programs for source in each.sources] if has_exchanges else []
        """The parameters for whose steps other workers may wait."""
        self._unused: tuple[native.GradientSource, object] | None = None
        """One of `_awaited` with the `change_mark` of its gradient, after a pass that no step has followed."""
        self.has_skipped_late = False
        """Whether the loop has skipped a step in this order: backward(), forward, zero_grad(), the running pass."""
        self._task = NO_PASS
        """The id of the running backward pass."""
        self._begun: set[int] = set()
        """The optimizers for which this pass has begun."""
        self._hidden: dict[int, list[tuple[native.GradientSource, torch.Tensor | None]]] = {}
        """By optimizer, the gradients that its running step must not see."""

    def pre_accumulate(self, parameter: int) -> None:
        """Before autograd adds to a gradient, even within no_sync(). Called only while `_update_watch` asks for it."""
        if self._task != current_pass():
            self._task = current_pass()
            self._begun = set()
            self.has_skipped_late = self.has_skipped_late or self._are_gradients_dropped()
        # A pass outside no_sync() exchanges all gradients. A pass within it affects only the optimizer of `parameter`.
        exchanges = self._reducer.enabled
        for number, owned in self._by_owner.items():
            if number not in self._begun and (exchanges or number == self._owners[parameter]):
                self._begun.add(number)
                if owned.pre_pass(exchanges):
                    self.expect_no_step()

    def backward_done(self, expects_step: bool) -> None:
        for owned in self.all:
            owned.backward_done()
        source = next((s for s in self._awaited if s.parameter.grad is not None), None) if expects_step else None
        self._unused = None if source is None else (source, change_mark(source.parameter.grad))
        self._update_watch()

    @property
    def awaits_step(self) -> bool:
        """Whether neither a step of any optimizer nor a skip has followed the last pass outside no_sync()."""
        return self._unused is not None

    def has_skipped(self) -> bool:
        """Whether the loop has dropped the gradients of the last pass outside no_sync() before any step."""
        return self._unused is not None and current_pass() == NO_PASS and self._are_gradients_dropped()

    @property
    def are_settled(self) -> bool:
        """Whether no backward pass is running, or has changed the state of the plan without a step."""
        return current_pass() == NO_PASS and not any(owned.is_unused for owned in self.all)

    def _are_gradients_dropped(self) -> bool:
        """Whether the loop has cleared nonzero gradients without using them. SAM uses them to change the weights."""
        if self._unused is None or change_mark(self._unused[0].parameter.grad) == self._unused[1]:
            return False
        is_used = any(programs.versions.changed_since_backward for programs in self._programs)
        return not is_used and not any(_has_values(source.grad) for source in self._awaited)

    def expect_no_step(self) -> None:
        """Don't report the last pass as a skipped step. A GAN's critic hasn't skipped one when the generator steps."""
        self._unused = None
        self.has_skipped_late = False

    def pre_step(self, number: int) -> None:
        self.expect_no_step()
        if number in self._by_owner:
            self._by_owner[number].pre_step()

    def not_for_optimizer(self, number: int) -> list[native.GradientSource]:
        """Return the parameters that the step must not update, since a program does, or no delayed mean is due yet.

        Until a mean is due, `.grad` is zero, so that code between backward() and the step finds a tensor.
        """
        pending = [self._sources[p] for p in self._reducer.pending_parameters()]
        if pending:
            ids = set(map(id, parameters_of(self._optimizers[number])))
            pending = [source for source in pending if id(source.parameter) in ids]
        programs = self._for_optimizer(number)
        return pending if programs is None else pending + programs.updated_by_programs

    def hide(self, number: int, sources: Sequence[native.GradientSource]) -> None:
        """Set `.grad` to None, so that optimizer `number` skips `sources`, as every optimizer of torch then does.

        A fused SGD also gets the momentum buffers that it would otherwise miss.
        """
        self.unhide(number)
        self._hidden[number] = [(source, source.grad) for source in sources]
        for source in sources:
            source.grad = None
        optimizer = self._optimizers[number]
        for group in optimizer.param_groups:
            if group.get("fused") and group.get("momentum") and len(optimizer.state) < len(self._sources):
                add_momentum_buffers(optimizer, group)

    def unhide(self, number: int) -> None:
        for source, gradient in self._hidden.pop(number, ()):
            source.grad = gradient

    def stepped(self, number: int | None) -> None:
        """After optimizer `number` has stepped, or a GradScaler has skipped it. None means an unattached optimizer."""
        for owned in self.all if number is None else self._stepped_by[number]:
            owned.end_iteration()
        self.expect_no_step()
        self._update_watch()

    def forget(self) -> None:
        """Don't take the last pass back. Called after a load, and within join() by a worker without batches."""
        self.expect_no_step()
        for owned in self.all:
            owned.forget()

    def _update_watch(self) -> None:
        """Let the reducer call `pre_accumulate` only when needed, so that ordinary loops avoid this Python call."""
        is_needed = any(owned.is_unused or owned.residuals.keeps_copies for owned in self.all)
        self._reducer.watch(is_needed or self._unused is not None)


class OptimizerGradients:
    """The gradients of one optimizer that have a delay, residuals, or a program that runs in backward()."""

    def __init__(self, number: int, scheduled: ScheduledPlan, connection: Connection) -> None:
        owners = [group.optimizer for group in scheduled.optimizer_groups]
        self._connection = connection
        self._tensors = scheduled.parameters.tensors
        buckets = [b for b in connection.buckets if any(owners[p] == number for p in b.sources)]
        gradient_buckets = [b for b in buckets if b.bucket.holds_gradients and b.program.transfers[0].is_remembered]
        program_buckets = [b for b in buckets if any(path.stage(Stage.BACKWARD) for path in b.program.paths)]
        followed = [*gradient_buckets, *program_buckets]
        self.parameters = sorted({p for b in followed for p in b.sources if owners[p] == number})
        self._delayed_buckets = [b.number for b in gradient_buckets if b.program.transfers[0].delay]
        self._programs = connection.programs.for_optimizer(number) if program_buckets else None
        bodies = scheduled.manifest.bodies
        self._programs_only_average = all(bodies[b.bucket.body].only_averages_gradients for b in program_buckets)
        self.residuals = ResidualCopies(followed, set(self.parameters), connection)
        self.is_unused = False
        """Whether no step has followed the last backward pass outside of no_sync()."""
        self._needs_step = False
        """Whether the last pass has delayed its gradients, or has computed something other than their mean."""
        self._delivered: list[int] = []
        """The parameters to which the last pass has given a gradient."""

    def pre_pass(self, exchanges: bool) -> bool:
        """Take the previous pass back when a new pass begins. Return whether programs repeat their backward stage.

        Raises ExchangeError (RX0615) if the previous pass needs a step, and none has followed it.
        """
        if self.is_unused:
            if self._needs_step:
                raise pass_without_step()
            self._take_back()
        if not exchanges:
            return False
        self.residuals.copy()
        return self._programs_only_average and self._programs is not None and self._programs.undo_backward()

    def backward_done(self) -> None:
        self.is_unused = True
        programs = None if self._programs_only_average else self._programs
        has_changed = programs is not None and programs.backwards > 0 and not programs.only_saves_in_backward
        self._needs_step = has_changed or bool(self._delayed_buckets)
        self._delivered = [p for p in self.parameters if self._tensors[p].grad is not None]

    def pre_step(self) -> None:
        """Take the last pass back if its gradients are None. A test for zeros would make each step wait for the GPU."""
        is_dropped = bool(self._delivered) and all(self._tensors[p].grad is None for p in self._delivered)
        if is_dropped and self.is_unused and not self._delayed_buckets:  # A delayed pass is still to be applied.
            self._take_back()

    def end_iteration(self) -> None:
        """Advance the delay, if a pass has preceded the step."""
        if self.is_unused:
            for bucket in self._delayed_buckets:
                self._connection.reducer.advance(bucket)
        self.is_unused = False
        self.residuals.end_iteration()

    def forget(self) -> None:
        self.is_unused = False
        self.residuals.forget()
        if self._programs is not None:
            self._programs.undo_backward()

    @torch.no_grad()
    def _take_back(self) -> None:
        dropped = {p for p in self._delivered if not _has_values(self._connection.sources[p].grad)}
        if dropped and len(dropped) == len(self._delivered):
            dropped = set(self.parameters)  # also the gradients that only other workers had
        self.residuals.undo(dropped)


class ResidualCopies:
    """Restores the residuals of the exchanges that run in backward().

    A loop that has not dropped a pass lately has no copy to return to, so its residuals are cleared instead.
    """

    def __init__(self, buckets: Sequence[BoundBucket], parameters: set[int], connection: Connection) -> None:
        self._reducer = connection.reducer
        self._programs = connection.programs
        self._views = [
            (p, view, bucket.bucket.holds_gradients)
            for bucket in buckets
            for p, view in _residuals_of(bucket)
            if p in parameters and view.numel()
        ]
        """The parameter, the residual, and whether it is multiplied by the loss scale."""
        self._copies: list[torch.Tensor] = []
        self._scale = 1.0
        self._remaining_steps = 0

    @property
    def keeps_copies(self) -> bool:
        return self._remaining_steps > 0

    def copy(self) -> None:
        """Copy the residuals to the host before the first exchange of an iteration, if the loop drops passes."""
        if self.keeps_copies and not self._copies:
            self._drain()
            self._copies = [view.to(HOST, non_blocking=True, copy=True) for _, view, _ in self._views]
            self._scale = self._reducer.scale

    def undo(self, parameters: set[int]) -> None:
        if not (parameters and self._views):
            return
        self._drain()
        self._remaining_steps = STEPS_WITH_COPIES
        for number, (p, view, is_scaled) in enumerate(self._views):
            if p in parameters and self._copies:
                view.copy_(self._copies[number], non_blocking=True)
                view.mul_(self._reducer.scale / self._scale if is_scaled else 1)
            elif p in parameters:
                view.zero_()

    def end_iteration(self) -> None:
        self._copies = []
        self._remaining_steps = max(self._remaining_steps - 1, 0)

    def forget(self) -> None:
        self._copies = []

    def _drain(self) -> None:
        self._reducer.drain()
        if not all(is_scaled for _, _, is_scaled in self._views):
            self._programs.drain()


def _has_values(gradient: torch.Tensor | None) -> bool:
    return gradient is not None and bool(gradient.any())


def _residuals_of(bucket: BoundBucket) -> Iterator[tuple[int, torch.Tensor]]:
    """Yield each parameter with its residuals, for the transfers that start in backward()."""
    operations = (operation for path in bucket.program.paths for operation in path.stage(Stage.BACKWARD))
    numbers = {0} if bucket.bucket.holds_gradients else {o.number for o in operations if o.kind == OperationKind.START}
    for number in numbers:
        kept = bucket.memory.residuals[number]
        yield from ((p, flat.view(p)) for flat in (kept.worker, kept.owner) for p in bucket.sources)
