"""Warns of a loop that waits for all workers in every iteration, although its plan does not."""

from __future__ import annotations

import torch.distributed as dist

from relaxc.log import advise
from relaxc.runtime.comm.user_calls import count_user_calls
from relaxc.runtime.execution.plan_programs import PlanPrograms
from relaxc.runtime.loop.checks.loop_check import LoopCheck

WATCHED_ITERATIONS = 100
ITERATIONS_IN_A_ROW = 5
"""The warning needs a collective call in this many successive iterations, so that an evaluation causes none."""


class BlockingCalls(LoopCheck):
    """Counts the collective calls of the loop in its first iterations. `workers` is the user's process group."""

    def __init__(self, workers: dist.ProcessGroup | None, programs: PlanPrograms) -> None:
        self._workers, self._groups, self._remaining = workers, programs.lockstep_groups, WATCHED_ITERATIONS
        self._calls, self._in_a_row = -1, 0
        self._had_local_step = False
        """Whether the plan has started no exchange in some step. With `staggered`, each step may start one."""

    def post_update(self, _optimizer: int) -> None:
        if self._remaining and not any(group.program.starts_exchange(group.path) for group in self._groups):
            self._had_local_step = True

    def pre_iteration(self) -> None:
        if not self._remaining:
            return
        before, self._calls = self._calls, count_user_calls(self._workers)
        self._in_a_row = self._in_a_row + 1 if 0 <= before < self._calls else 0
        self._remaining -= 1
        if self._in_a_row >= ITERATIONS_IN_A_ROW and self._had_local_step:
            self._remaining = 0
            if dist.get_rank(self._workers) == 0:
                advise(
                    "this loop makes a collective call of torch.distributed in every iteration, so each step waits for "
                    "the slowest worker and for the network, which the plan avoids. Reduce losses and metrics less "
                    "often, and don't use SyncBatchNorm. With a streamed data set, give Trainer or accelerate "
                    "dispatch_batches=False. Trainer also needs average_tokens_across_devices=False"
                )
