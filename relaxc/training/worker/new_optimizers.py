"""Restarts a plan with other optimizers or another GradScaler, over the same connections."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from torch.optim import Optimizer

from relaxc.log import advise
from relaxc.training.execution.plan_programs import PlanPrograms
from relaxc.training.model.callbacks import unfrozen
from relaxc.training.model.parameters import is_first_process
from relaxc.training.runner.plan_runner import PlanRunner
from relaxc.training.setup.checks import check_arguments, check_optimizers
from relaxc.training.setup.consistency import compare_optimizers
from relaxc.training.setup.steps import prepare
from relaxc.training.state.checkpoint import fit_saved
from relaxc.training.state.loading import can_restart_alone
from relaxc.training.state.state import InFlight
from relaxc.training.worker.model_calls import may_train_in_this_mode
from relaxc.training.worker.resume import restart_if_loaded
from relaxc.training.worker.worker import Worker


def keep_optimizers(worker: Worker) -> None:
    """Vote against new optimizers before a pass. Another worker may be waiting in `all_have_new_optimizers`."""
    if _can_vote(worker) and may_train_in_this_mode(worker):  # One worker may evaluate alone.
        worker.finish_skipped_step()
        worker.runner.connection.failures.loop.proposals.go_past(worker.progress.iterations)


def all_have_new_optimizers(worker: Worker) -> bool:
    """Before a pass, return whether all workers call this function, and not `keep_optimizers`."""
    if not _can_vote(worker):
        return True
    worker.finish_skipped_step()
    return worker.runner.connection.failures.propose("a new optimizer", worker.progress.iterations)


def _can_vote(worker: Worker) -> bool:
    """Whether all workers are sure to reach each pass. An asynchronous worker may wait for another round instead."""
    return not (worker.options.is_fault_tolerant or worker.runner.scheduled.manifest.has_asynchronous_exchanges)


def replace_optimizers(worker: Worker, optimizers: Sequence[Optimizer], scaler: Any) -> None:
    """Continue the plan with its state. The optimizers must suit the same trained parameters. Collective.

    Raises ModelError if an optimizer doesn't suit the plan, and ExchangeError (RX0601) if the workers differ in them.
    """
    worker.finish_skipped_step()
    unwrapped = check_arguments(worker.training.model, optimizers, scaler, worker.options.check_every)
    training = replace(worker.training, optimizers=unwrapped, scaler=scaler)
    training.drop_gathered_weights()
    with worker.runner.collective("a new optimizer"):
        if (exchanges := worker.runner.programs.async_exchanges) is not None:
            exchanges.quiesce()  # Otherwise a worker could wait for a round, and never reach the comparison.
        compare_optimizers(worker.runner.scheduled, training, worker.runner.connection.groups)
    # This comes first, since weights that were loaded with the optimizers would count as a load of their own.
    restart_if_loaded(worker, optimizers=unwrapped)
    old = worker.runner
    warnings = check_optimizers(old.checked.compiled, old.checked.parameters, unwrapped)
    if is_first_process(old.connection.groups.rank, old.checked.parameters):
        for warning in warnings:
            advise(warning)
    checked = replace(old.checked, training=training)
    with unfrozen(checked.parameters.tensors):
        plan = worker.connect_plan(checked, prepare(checked, worker.options, old.scheduled.hosts))
        old.passes.take_back()  # The new runner doesn't know the earlier passes of this step.
        old.programs.show_result()  # An optimizer that has paused holds its own weights, and may join another bucket.
        if _must_finish_rounds(old, plan.connection.programs):
            worker.restart(worker.take(InFlight.FINISH), plan)
        else:
            worker.restart(fit_saved(worker.take(InFlight.KEEP), plan.scheduled, plan.connection), plan)
    worker.runner.programs.show_result()  # A new runner begins its iteration at once, but the comparison comes first.
    worker.runner.writes.recent.history = old.writes.recent.history
    worker.runner.checks.replicas.was_loaded = True


def _must_finish_rounds(old: PlanRunner, new: PlanPrograms) -> bool:
    """Whether the delayed rounds must be applied now, since the new lockstep groups can't continue them.

    If one optimizer has paused, its parameters are at another point of their round than the other parameters. But a
    lockstep group has one counter for all its parameters. Finishing the rounds restarts the counters, which would harm
    a plan with a warm-up or with asynchronous rounds.
    """
    delayed = [group for group in old.programs.lockstep_groups if group.control.counts.queues]
    is_out_of_step = len({group.t for group in delayed}) > 1 and _names_by_group(old.programs) != _names_by_group(new)
    return is_out_of_step and can_restart_alone(old.scheduled.manifest) and all(g.control.can_finish for g in delayed)


def _names_by_group(programs: PlanPrograms) -> set[frozenset[str]]:
    return {frozenset(p.name for bucket in group.buckets for p in bucket.members) for group in programs.lockstep_groups}
