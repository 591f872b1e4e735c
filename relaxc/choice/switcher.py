"""Switches the models of a process to the policy's plan. All processes switch before the same step."""

from __future__ import annotations

import gc
import time
from collections.abc import Callable, Sequence

import torch
import torch.distributed as dist

from relaxc.choice.messages import ChoiceLog
from relaxc.choice.model import ChosenModel
from relaxc.choice.policy import Policy, Precision
from relaxc.choice.reports import ReportError, Reports, StepReport
from relaxc.choice.search import Search
from relaxc.errors import RelaxError, WorkerLost
from relaxc.training.comm.collectives import checksum
from relaxc.training.comm.failure import reason_of
from relaxc.training.model.sharded_parameter import local_part

DIFFERENT_FROZEN = "the frozen parameters differ between the ranks, and a plan would overwrite them"


class Switcher:
    """Lets the processes vote on a switch, and then switches. A plan that fails on any process is ruled out on all."""

    def __init__(self, policy: Policy, reports: Reports, search: Search, log: ChoiceLog) -> None:
        self._policy = policy
        self._reports = reports
        self._search = search
        self._log = log

    def is_due(self, models: Sequence[ChosenModel]) -> bool:
        """Whether any model has another plan than the policy names."""
        return any(model.precision != self._policy.precision for model in models)

    def switch(self, models: Sequence[ChosenModel], begins_step: bool) -> float | None:
        """Switch the models to the policy's plan, and return the duration in seconds.

        `begins_step` says whether this process is at the beginning of a step. If any process is not, or if a model
        has no optimizer, nothing is switched, and the result is None.

        A plan that fails is ruled out, and the models take the policy's next choice.

        Raises:
            WorkerLost: (RX0602) A process doesn't take part.
        """
        start = time.perf_counter()
        drops_plan = any(model.precision for model in models)
        while moving := [model for model in models if model.precision != self._policy.precision]:
            vote, switches = self._vote(moving, begins_step)
            if vote.must_wait:
                return None
            refusal = vote.error or (DIFFERENT_FROZEN if vote.has_different_tensors else "")
            if failure := refusal or self._run_switches(switches):
                self.rule_out(self._policy.precision, failure)
                drops_plan = True
        if drops_plan:
            gc.collect()  # Reference cycles hold the buffers of an old or a failed plan.
        return time.perf_counter() - start

    def rule_out(self, precision: Precision, reason: str) -> None:
        """Exclude a plan from the choice, and log the reason unless the plan was already excluded."""
        if self._policy.rule_out(precision):
            self._log.rules_out(precision, reason, self._policy.precision)

    def _vote(self, models: Sequence[ChosenModel], begins_step: bool) -> tuple[StepReport, list[Callable[[], None]]]:
        """Prepare each model. Return the merged report of all processes, and the functions that switch the models."""
        precision, error = self._policy.precision, ""
        switches, checksums = [], {}
        # A model whose optimizer is gone soon gets a new one, or no longer counts as trained.
        can_switch = begins_step and (precision is None or all(model.training().optimizers for model in models))
        try:
            switches = [model.prepare(precision, self._search.plan(precision)) for model in models if can_switch]
            checksums = _frozen_checksums(models) if switches and precision else {}
        except Exception as failure:  # noqa: BLE001 - the present exchange still works, so the run goes on with it
            error = reason_of(failure)
        self._reports.send(StepReport(must_wait=not can_switch, error=error, checksums=checksums))
        try:
            return self._reports.receive(), switches
        except ReportError as failure:
            raise WorkerLost("RX0602", f"the run can't change its plan, since {failure}") from None

    @torch.inference_mode(False)  # training can't write to tensors of inference mode
    def _run_switches(self, switches: Sequence[Callable[[], None]]) -> str:
        """Call the `switches`, and return why one has failed, or an empty string. All processes get this result."""
        try:
            for switch in switches:
                switch()
        except RelaxError as error:
            if isinstance(error, WorkerLost) or self._policy.precision is None:
                raise
            return error.message
        return ""


def _frozen_checksums(models: Sequence[ChosenModel]) -> dict[str, list[int]]:
    """Return the checksum of the frozen parameters of each model, under a key that only its replicas share."""
    checksums = {}
    for position, model in enumerate(models):
        if frozen := [local_part(p) for p in model.module.parameters() if id(p) not in model.parameters]:
            checksums[f"{position}/{dist.get_process_group_ranks(model.group)[0]}"] = [int(checksum(frozen))]
    return checksums
