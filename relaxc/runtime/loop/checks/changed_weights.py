"""Notices weights that were changed outside of the optimizer's step, for plans that keep a copy of the weights."""

from __future__ import annotations

from relaxc.log import advise
from relaxc.runtime.comm.averaging import checksum
from relaxc.runtime.execution.plan_programs import PlanPrograms
from relaxc.runtime.loop.checks.loop_check import LoopCheck


class ChangedWeights(LoopCheck):
    """Starts the programs anew if weights change before the first iteration, and warns once of a later change.

    The first comparison reads the values, so that it also finds writes through `.data`. Later comparisons read only
    torch's counters of in-place changes.
    """

    def __init__(self, programs: PlanPrograms) -> None:
        self._programs = programs
        self._weights = [source.local for of_optimizer in programs.per_optimizer for source in of_optimizer.sources]
        self._checksum_at_attach: int | None = int(checksum(self._weights))
        self._with_copy = [
            of_optimizer
            for of_optimizer in programs.per_optimizer
            if any(group.program.initializes_from_weights for group in of_optimizer.lockstep_groups)
        ]
        self._has_stepped = False
        """Whether a step has followed attach, or the last load of the plan's state."""

    def pre_iteration(self) -> None:
        at_attach, self._checksum_at_attach = self._checksum_at_attach, None
        if at_attach is not None and at_attach != int(checksum(self._weights)):
            self._programs.before_load()
        # While weights are pending, the program refuses a change itself.
        changed = [
            of_optimizer.changed_weight()
            for of_optimizer in self._with_copy
            if self._has_stepped and not of_optimizer.weights_pending
        ]
        if name := next(filter(None, changed), None):
            self._with_copy = []
            advise(
                f"weights of {name} were changed outside of optimizer.step(), and the plan takes the change for "
                "progress of this worker. If you loaded weights, load relaxed.state_dict() with them, or attach after "
                "loading. A swap that is undone goes into `with relaxed.swap():`"
            )

    def post_update(self, _optimizer: int) -> None:
        self._has_stepped = True

    def state_loaded(self) -> None:
        self._checksum_at_attach, self._has_stepped = None, False
