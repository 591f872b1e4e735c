"""Checks that watch the first steps, for habits that work with DistributedDataParallel but not with a program.

An optimizer may take the weights from other workers, or from a copy of its own, and so undo the plan's changes. A loop
may wait for all workers in each iteration, and so lose the gain of local steps.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import torch
import torch.distributed as dist

from relaxc.build import native
from relaxc.errors import ModelError
from relaxc.log import advise
from relaxc.runtime.attach_results import Connection, ScheduledPlan
from relaxc.runtime.comm.averaging import checksums
from relaxc.runtime.comm.user_calls import count_user_calls
from relaxc.runtime.execution.plan_programs import PlanPrograms
from relaxc.runtime.model.sharded_parameter import local_part

WATCHED_ITERATIONS = 20
"""This many iterations are checked, since the first steps of a warm-up may change nothing."""
STEPS_WITH_COPY = 3
"""A state that equals the weights after this many steps is a copy. An average of the weights equals them only once."""
AVERAGES = {"ax"}
"""States that equal the weights until their averaging begins, and that no step reads. ASGD has one."""
SAMPLE = 256
"""The number of elements of a weight that are compared with the optimizer's states."""
CALLS_IN_A_ROW = 5
"""The warning needs a collective call in this many successive iterations, so that an evaluation causes none."""


def first_checks(
    optimizers: Sequence[torch.optim.Optimizer], workers: dist.ProcessGroup | None, scheduled: ScheduledPlan,
    connection: Connection,
) -> dict[int, list[GatheredWeights | MasterWeights | BlockingCalls]]:  # fmt: skip
    """Return the checks by the number of their optimizer. `workers` is the user's process group.

    `pre_update` and `post_update` of a check run around the optimizer's own update, between the plan's parts of a step.
    """
    programs, checks = connection.programs, dict[int, list[GatheredWeights | MasterWeights | BlockingCalls]]()
    if not programs or connection.groups.workers == 1:
        return checks
    for number, of_optimizer in enumerate(programs.by_optimizer_number):
        groups = of_optimizer.lockstep_groups if of_optimizer is not None else ()
        buckets = [bucket for group in groups for bucket in group.buckets]
        local = [b for b in buckets if not scheduled.manifest.bodies[b.body].has_replicated_gradient]
        checks[number] = []
        if local:
            sources = {p.name: bucket.sources[p.number] for bucket in local for p in bucket.members}
            checks[number].append(GatheredWeights(optimizers[number], sources, workers, connection))
        if written := [source for b in buckets if b.program.writes_weights for source in b.sources.values()]:
            checks[number].append(MasterWeights(optimizers[number], written[-1]))  # it gets the densest gradients
    if scheduled.manifest.exchanges_seldom:
        checks[len(optimizers) - 1].append(BlockingCalls(workers, programs))
    return checks


class GatheredWeights:
    """Finds an optimizer that communicates, and turns gradients that differ between workers into equal weights.

    `sources` are the parameters of the optimizer whose gradients differ between workers, by name.
    """

    def __init__(
        self, optimizer: torch.optim.Optimizer, sources: Mapping[str, native.GradientSource],
        workers: dist.ProcessGroup | None, connection: Connection,
    ) -> None:  # fmt: skip
        self._name, self._sources = type(optimizer).__name__, sources
        self._workers, self._groups, self._failures = workers, connection.groups, connection.failures
        self._reducer, self._calls, self._communicates = connection.reducer, 0, False
        self._before: list[torch.Tensor] = []

    def pre_update(self) -> None:
        self._calls = count_user_calls(self._workers)
        self._before = [self._gradient_sums(), self._weight_sums()] if self._communicates else []

    def post_update(self) -> None:
        self._communicates = count_user_calls(self._workers) > self._calls
        if self._communicates and self._before:  # all workers are here, since all have taken part in the calls
            with self._failures.collective(iteration=lambda: self._reducer.iterations - 1, reraise=True):
                self._refuse_equal(
                    torch.stack(self._groups.gather_tensors(torch.stack([*self._before, self._weight_sums()])))
                )

    def _refuse_equal(self, sums: torch.Tensor) -> None:
        """`sums` is i64[workers, 3, parameters]: checksums of the gradient, and of the weights before and after."""
        gradients, before, after = sums.unbind(1)
        gathered = (gradients != gradients[0]).any(0) & (after != before).any(0) & (after == after[0]).all(0)
        if gathered.any():
            raise ModelError(
                "RX0419", f"{self._name} exchanges weights itself, and expects that all workers have the same "
                f"gradients: {list(self._sources)[int(gathered.nonzero()[0])]} would learn from one worker alone",
                "use the optimizer's variant for a single device, or a plan of `relax gradients` alone",
            )  # fmt: skip

    def _gradient_sums(self) -> torch.Tensor:
        sources = self._sources.values()
        return checksums([torch.empty(0, device="cpu") if s.grad is None else s.grad for s in sources])

    def _weight_sums(self) -> torch.Tensor:
        return checksums([source.local for source in self._sources.values()])


class MasterWeights:
    """Finds an optimizer whose state has a copy of the weights, from which each step would undo the plan's changes.

    It watches `source`, a parameter of the optimizer whose weights the plan changes.
    """

    def __init__(self, optimizer: torch.optim.Optimizer, source: native.GradientSource) -> None:
        self._optimizer, self._source = optimizer, source
        self._steps_with_copy = dict[str, int]()
        self._before = torch.empty(0, device="cpu")

    def pre_update(self) -> None:
        self._before = self._sample(self._source.local).clone()

    def post_update(self) -> None:
        weights = self._sample(self._source.local)
        if torch.equal(weights, self._before):
            return
        copies = self.copies()
        self._steps_with_copy = {key: self._steps_with_copy.get(key, 0) + 1 for key in copies}
        for key in copies:
            if self._steps_with_copy[key] == STEPS_WITH_COPY:
                raise ModelError(
                    "RX0474", f"{type(self._optimizer).__name__} keeps its own copy of the weights as {key!r}, so each "
                    "step would undo the plan's changes of the weights",
                    "keep the parameters in float32 and use torch.autocast with an ordinary optimizer, or take a plan "
                    "of `relax gradients` that has no delay",
                )  # fmt: skip

    def copies(self) -> list[str]:
        """Return the keys of the optimizer's states that equal the weights now."""
        state, weights = self._optimizer.state.get(self._source.parameter, {}), self._sample(self._source.local)
        return [key for key, value in state.items() if key not in AVERAGES and self._is_copy(value, weights)]

    def _is_copy(self, value: Any, weights: torch.Tensor) -> bool:
        is_like_weights = type(value) in {torch.Tensor, type(self._source.parameter)} and value.is_floating_point()
        return (
            is_like_weights
            and value.shape == self._source.parameter.shape
            and torch.equal(self._sample(value), weights)
        )

    def _sample(self, tensor: torch.Tensor) -> torch.Tensor:
        like = self._source.local
        return local_part(tensor).detach().reshape(-1)[:SAMPLE].to(like.device, like.dtype)


class BlockingCalls:
    """Counts the collective calls of the loop in each iteration. `workers` is the user's process group."""

    def __init__(self, workers: dist.ProcessGroup | None, programs: PlanPrograms) -> None:
        self._workers, self._groups = workers, programs.lockstep_groups
        self._calls, self._in_a_row = -1, 0
        self._had_local_step = False
        """Whether the plan has started no exchange in some step. With `staggered`, each step may start one."""

    def pre_update(self) -> None:
        if not any(group.starts_exchange for group in self._groups):
            self._had_local_step = True

    def post_update(self) -> None:
        before, self._calls = self._calls, count_user_calls(self._workers)
        self._in_a_row = self._in_a_row + 1 if 0 <= before < self._calls else 0
        if self._in_a_row >= CALLS_IN_A_ROW and self._had_local_step and dist.get_rank(self._workers) == 0:
            advise(
                "this loop makes a collective call of torch.distributed in every iteration, so each step waits for "
                "the slowest worker and for the network, which the plan avoids. Reduce losses and metrics less "
                "often, and don't use SyncBatchNorm. With a streamed data set, give Trainer or accelerate "
                "dispatch_batches=False. Trainer also needs average_tokens_across_devices=False"
            )
