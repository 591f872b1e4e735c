"""Keeps the replicas identical under global gradient clipping and loss scaling.

A spec may exchange the gradients of some parameters and leave the other gradients local. Gradient clipping then
computes a different norm on each worker, and a GradScaler finds an overflow on some workers only. So each worker would
treat the synchronized gradients differently, and the replicas would drift apart.
"""

import torch

from relaxc.build import native
from relaxc.comm.collectives import average, checksum
from relaxc.model.training_objects import TrainingObjects
from relaxc.worker.attach_results import Connection, ScheduledPlan


class ReplicatedGradients:
    """Makes the workers agree on overflows and on the replicated gradients before a step.

    `active` is False if all gradients are replicated, or if all are local. No step needs a message then.
    """

    def __init__(self, training: TrainingObjects, scheduled: ScheduledPlan, connection: Connection) -> None:
        self._groups = connection.groups
        self._scaler = training.scaler
        self._failures = connection.failures
        self._gradients = connection.gradients
        self._replicated: list[list[native.GradientSource]] = [[] for _ in training.optimizers]
        self._local: list[list[native.GradientSource]] = [[] for _ in training.optimizers]
        """For each optimizer, the parameters whose gradients are replicated, and the other parameters."""
        indices = (group.optimizer for group in scheduled.optimizer_groups)
        for source, body, index in zip(connection.sources, scheduled.schedule.bodies, indices, strict=True):
            if index >= 0:
                kind = self._replicated if scheduled.manifest.bodies[body].has_replicated_gradient else self._local
                kind[index].append(source)
        self.active = self._groups.workers > 1 and any(self._replicated) and any(self._local)

    @torch.no_grad()
    def share_overflows(self, waits_in_step: bool = False) -> None:
        """Make the GradScalers of all workers skip the step if one worker's gradients have overflowed. Collective.

        This also happens if `active` is False but workers wait for each other in the step. A worker that skipped the
        step alone might wait for the others elsewhere, such as in an all-reduce of the loss.
        """
        needed = self.active or (waits_in_step and self._groups.workers > 1 and any(self._local))
        if not needed or self._scaler is None or not self._scaler.is_enabled():
            return
        overflows = self._gather(torch.tensor([_overflows(sources) for sources in self._local], device="cpu"))
        for index, overflow in enumerate(torch.stack(overflows).any(0).tolist()):
            sources = [*self._replicated[index], *self._local[index]]
            gradient = next((s.grad for s in sources if s.grad is not None and s.grad.numel()), None)
            if overflow and gradient is not None:
                gradient.fill_(torch.nan)  # With inf on some workers and NaN on others, clipping would differ.

    @torch.no_grad()
    def pre_step(self, index: int) -> None:
        """If the replicated gradients of this optimizer have become different, average them. Collective."""
        sources = self._replicated[index] if self.active else []
        if not sources:
            return
        gradients = [source.grad if source.grad is not None else torch.zeros_like(source.local) for source in sources]
        answers = self._gather(checksum(gradients).view(1))
        if all(torch.equal(answer, answers[0]) for answer in answers):
            return
        with self._failures.collective(iteration=lambda: self._gradients.passes, reraise=True):
            average(gradients, self._groups)

    def _gather(self, tensor: torch.Tensor) -> list[torch.Tensor]:
        with self._failures.collective(iteration=lambda: self._gradients.passes, reraise=True):
            return self._groups.gather_tensors(tensor)


def _overflows(sources: list[native.GradientSource]) -> bool:
    gradients = (source.grad for source in sources)
    # The extremes are NaN if any element is. Unlike isfinite(), they need no temporary of the gradient's size.
    finite = [torch.stack(g.aminmax()).isfinite().all() for g in gradients if g is not None and g.numel()]
    return bool(finite) and not bool(torch.stack(finite).all())
