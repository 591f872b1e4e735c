"""Moves unsent updates and gradients from one plan to the next, without a message between hosts.

The old plan applies its rounds in flight, and the new plan starts from the result. Each worker then has unsent values,
which it *owes*: their mean over the workers must still reach the result. For example, two workers leave `late_updates`:

                            rank 0    rank 1
    the result              1.0       1.0       The states of the new plan start from this value.
    the own weights         1.3       0.9       They stay, so the new plan sends 0.3 and -0.1.
    the worker's residual   0.02      -0.01
    the owner's residual    0.03      none      It belongs to the mean, so it counts once for each of the 2 workers.
    the new residual        0.08      -0.01

Gradients are owed in the same way: the residuals, and the delayed means that no step has applied. If the new plan
sends updates, these gradients are added to the worker's next gradient. Other states that both plans have, such as an
outer momentum, keep their values.
"""

from __future__ import annotations

from itertools import product

import torch

from relaxc.protocol.parameters import Parameter
from relaxc.runtime.attach_results import Connection, ScheduledPlan
from relaxc.runtime.comm.process_groups import ProcessGroups
from relaxc.runtime.exchange.buffers import real_type
from relaxc.runtime.state.entries import entries

LEADER_TAG = 18
"""No other message of the group `control` has this tag."""
Owed = dict[int, torch.Tensor]
"""By the number of a parameter, a flat tensor in host memory, in the memory order of the parameter."""


class Unsent:
    """Holds the values that this worker owes. It assumes that a plan's update is the change of `weight`."""

    def __init__(self) -> None:
        self._own_weights: Owed = {}
        self._updates: Owed = {}
        self.gradients: Owed = {}
        self.added: Owed = {}
        """The gradients that were added to `.grad`, until a step has used them."""
        self._states: dict[str, torch.Tensor] = {}
        self._scalars: dict[str, float] = {}

    @torch.no_grad()
    def take(self, scheduled: ScheduledPlan, connection: Connection) -> None:
        """Take the values from a plan that ends, and leave its result in the model. Collective."""
        programs, parameters = connection.programs, scheduled.parameters
        for of_optimizer in programs.per_optimizer:
            of_optimizer.finish_rounds()
        programs.drain()
        programs.hide_result()
        for number, body in enumerate(scheduled.schedule.bodies):
            if scheduled.manifest.bodies[body].replication != "replicated":
                self._own_weights[number] = _flat(parameters.local[number]).to("cpu", copy=True)
        programs.show_result()
        self._scalars = {name: value for group in programs.lockstep_groups for name, value in group.scalars.items()}
        of_result = {name for result in programs.result_buckets for name in (result.plan.state, *result.plan.copies)}
        for entry in entries(connection):
            if entry.buffer.kind == "state" and entry.buffer.name not in of_result:
                self._states[entry.key] = entry.host_copy()
            elif entry.is_residual:
                owed = _owed_for(self.gradients if entry.bucket.holds_gradients else self._updates, entry.parameter)
                factor = entry.bucket.workers if entry.buffer.kind == "owner" else 1
                owed[entry.first : entry.first + entry.elements].add_(entry.host_copy(), alpha=factor)
        for age, scales in enumerate(connection.reducer.in_flight(), start=1):
            for bucket in scheduled.schedule.gradient_buckets:
                means = (
                    connection.reducer.results(bucket.number, age) if age <= bucket.program.transfers[0].delay else {}
                )
                for number, mean in means.items():
                    if mean.isfinite().all():  # A GradScaler would have skipped the step.
                        owed = _owed_for(self.gradients, parameters.parameters[number])
                        owed.add_(_flat(mean).cpu(), alpha=1 / float(scales[number]))
        if scheduled.worker_hosts is not None:
            self._take_from_leader(scheduled.worker_hosts.local, connection.groups)

    def _take_from_leader(self, host: list[int], groups: ProcessGroups) -> None:
        """Give all processes of a host the same values. Only the leader has the owner's residuals."""
        call, peers = (groups.control.send, host[1:]) if groups.rank == host[0] else (groups.control.recv, host[:1])
        values = [owed[number] for owed in (self.gradients, self._updates) for number in sorted(owed)]
        for value, peer in product(values, peers):
            groups.collective(call, [value], peer, LEADER_TAG, sent=0, peer=peer)

    @torch.no_grad()
    def give(self, connection: Connection) -> None:
        """Put the values into a plan that has not started yet. A gradient stays here if the plan has no residual."""
        for entry in entries(connection):
            owed = self.gradients if entry.bucket.holds_gradients else self._updates
            if entry.buffer.kind == "residual" and entry.elements and entry.parameter.number in owed:
                entry.view.copy_(owed.pop(entry.parameter.number))
            elif entry.key in self._states:
                entry.view.copy_(self._states[entry.key])
        for group in connection.programs.lockstep_groups:
            group.scalars |= {name: value for name, value in self._scalars.items() if name in group.scalars}
        for number, weights in self._own_weights.items():
            _flat(connection.sources[number].local).copy_(weights + self._updates.get(number, 0))
        self._own_weights, self._updates, self._states, self._scalars = {}, {}, {}, {}

    @torch.no_grad()
    def add_to_gradients(self, connection: Connection) -> None:
        """Add the owed gradients at the end of a backward pass, so that the script's clipping applies to them."""
        for number in list(self.gradients):
            source = connection.sources[number]
            if (gradient := source.grad) is not None:
                self.added[number] = self.gradients.pop(number)
                owed = self.added[number].as_strided(source.local.shape, source.local.stride())
                gradient.add_(owed.to(gradient), alpha=connection.reducer.scale)

    def owe_again_if_dropped(self, connection: Connection) -> None:
        """Before a pass, owe the added gradients again if the loop has dropped them, as it does for a GAN's critic."""
        gradients = (connection.sources[number].grad for number in self.added)
        if not any(gradient is not None and gradient.any() for gradient in gradients):
            self.gradients, self.added = self.gradients | self.added, {}


def _owed_for(owed: Owed, parameter: Parameter) -> torch.Tensor:
    if parameter.number not in owed:
        owed[parameter.number] = torch.zeros(parameter.elements, dtype=real_type(parameter.dtype), device="cpu")
    return owed[parameter.number]


def _flat(tensor: torch.Tensor) -> torch.Tensor:
    return tensor.data.as_strided((tensor.numel(),), (1,))
