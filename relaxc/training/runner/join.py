"""Uneven inputs: a worker that has run out of batches takes part in the exchanges of the others.

Within join() each worker announces its next event: a backward pass whose gradients are exchanged, or a step whose
program exchanges. A worker without batches announces that it has none, and then does its part of the event that the
others have announced: a backward pass without gradients, or a program without the optimizer's step. join() ends when no
worker has a batch left. torch.distributed.algorithms.Join calls this shadowing.
"""

from __future__ import annotations

import torch
from torch.distributed.algorithms.join import Joinable

from relaxc.errors import ExchangeError
from relaxc.training.attach_results import Connection, ScheduledPlan
from relaxc.training.comm.collectives import broadcast
from relaxc.training.model.training_objects import TrainingObjects, parameters_of
from relaxc.training.remedies import ONE_WORKER_PER_HOST, WORKER_PER_PROCESS
from relaxc.training.runner.passes import Passes
from relaxc.training.runner.replicated_gradients import ReplicatedGradients
from relaxc.training.state.entries import replicated_values
from relaxc.training.state.optimizer_states import broadcast_optimizer_states

DONE, BACKWARD, STEP = 0, 1, 2
"""The events that a worker announces. STEP + n is a step of optimizer n."""


class UnevenInputs:
    """Serves one block of AttachedPlan.join(). It gets the events of the loop only if `is_synchronous`."""

    def __init__(
        self,
        training: TrainingObjects,
        scheduled: ScheduledPlan,
        connection: Connection,
        replicated_gradients: ReplicatedGradients,
        passes: Passes,
    ) -> None:
        if scheduled.worker_hosts is not None and any(b.program.transfers for b in scheduled.schedule.program_buckets):
            raise ExchangeError("RX0617", f"join() with this spec, while {ONE_WORKER_PER_HOST}", WORKER_PER_PROCESS)
        self._optimizers = training.optimizers
        self._scheduled = scheduled
        self._connection = connection
        self._replicated_gradients = replicated_gradients
        self._passes = passes
        self._reducer = connection.reducer
        self._groups = connection.groups
        self._programs = connection.programs
        self._sources = connection.sources
        self._exchanges_gradients = scheduled.manifest.exchanges_gradients
        waits = self._exchanges_gradients or not self._programs or self._programs.is_synchronous
        self.is_synchronous = waits and self._groups.workers > 1
        self.has_announced_backward = False
        self.is_behind = False
        """Whether this worker has shadowed steps, and has not got their result yet."""
        self._has_left = False
        self._last_rank = -1
        """A worker that still had a batch when another had none."""

    # --- events of a worker that has batches

    def pre_forward(self) -> None:
        """Announce the backward pass that follows this forward."""
        if not self.has_announced_backward and (self._exchanges_gradients or self._programs.has_backward_stage):
            self.has_announced_backward = True
            self._announce(BACKWARD)

    def needs_all_workers(self, optimizer: int) -> bool:
        """Whether the step of an optimizer is itself collective, as the step of ZeroRedundancyOptimizer is."""
        return isinstance(self._optimizers[optimizer], Joinable)

    def pre_step(self, optimizer: int) -> None:
        if not self._has_left:
            self._announce(STEP + optimizer)

    # --- the end of the block

    def leave(self) -> None:
        """Shadow the other workers until they have run out of batches, too. If nothing is synchronous, only wait."""
        if not self.is_synchronous:
            self._programs.quiesce()
            self._programs.resume_async()
            return
        self._has_left = True
        if self.has_announced_backward:
            self._shadow_backward()
        while (event := self._announce(DONE)) != DONE:
            self.is_behind = True
            if event == BACKWARD:
                self._shadow_backward()
            else:
                self._shadow_step(event - STEP)
        if self._last_rank >= 0:
            self._copy_replicated()
        self.is_behind = False

    def _copy_replicated(self) -> None:
        """Copy the replicated values from `_last_rank`. Without their optimizer states they would drift apart again."""
        scheduled = self._scheduled
        broadcast(list(replicated_values(scheduled, self._connection).values()), self._last_rank, self._groups)
        bodies = zip(scheduled.parameters.tensors, scheduled.schedule.bodies, strict=True)
        replicated = {id(p) for p, body in bodies if scheduled.manifest.bodies[body].replication == "replicated"}
        for optimizer in (optimizer for optimizer in self._optimizers if not isinstance(optimizer, Joinable)):
            if positions := {n for n, p in enumerate(parameters_of(optimizer)) if id(p) in replicated}:
                broadcast_optimizer_states(optimizer, positions, self._last_rank, self._groups)

    def _announce(self, event: int) -> int:
        """Return the event of the workers that have batches, or DONE.

        Each worker also reports which optimizers have stepped, so that workers without batches advance their delays.
        """
        own = [event, *(not owned.is_unused for owned in self._passes.all)]
        answers = torch.stack(self._groups.gather_tensors(torch.tensor(own, device="cpu")))
        events, *stepped = answers.T.tolist()
        for owned, by_rank in zip(self._passes.all, stepped, strict=True):
            if event == DONE and any(by_rank) and owned.is_unused:
                owned.end_iteration()
        running = {n for n in events if n != DONE}
        if len(running) > 1:
            names = ["backward" if n == BACKWARD else f"a step of optimizer {n - STEP}" for n in sorted(running)]
            raise ExchangeError(
                "RX0618",
                f"within join() workers do different things at a time: {', '.join(names)}",
                "give all workers the same loop; only the number of iterations may differ",
            )
        if not running:
            return DONE
        if DONE in events:
            self._last_rank = next(rank for rank, n in enumerate(events) if n != DONE)
        return int(running.pop())

    def _shadow_backward(self) -> None:
        """Run a backward pass without gradients. Autograd needs one unfrozen parameter, which gets a zero gradient."""
        self._drop_gradients()
        self._passes.forget()
        self._programs.transfers.release_retired()
        if self._exchanges_gradients:
            parameter = next(s.parameter for s in self._sources if s.parameter.requires_grad)
            was_enabled, self._reducer.enabled = self._reducer.enabled, True  # no forward pass has permitted this pass
            torch.autograd.backward([parameter], [torch.zeros_like(parameter)])
            self._reducer.enabled = was_enabled and self._reducer.enabled
        else:
            self._programs.backward_done([True] * len(self._sources))
            self._replicated_gradients.share_overflows()

    def _shadow_step(self, optimizer: int) -> None:
        if self.needs_all_workers(optimizer):  # This worker updates its share with the mean of the shadowed pass.
            self._optimizers[optimizer].step()
            return
        self._drop_gradients()
        self._replicated_gradients.pre_step(optimizer, has_batch=False)
        if (programs := self._programs.for_optimizer(optimizer)) is not None:
            programs.skip()

    def _drop_gradients(self) -> None:
        for source in self._sources:
            source.grad = None
