"""Checks whether a plan suits a model, without any other process.

A warning that `Plan.attach` would give about the model counts as an error here, so the run doesn't choose that plan.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

import torch

from relaxc.build.runtime_library import load_runtime
from relaxc.choice.model import ChosenModel
from relaxc.errors import ModelError, RelaxError
from relaxc.training.attach_results import CheckedModel, ScheduledPlan
from relaxc.training.model.callbacks import unfrozen
from relaxc.training.model.training_objects import TrainingObjects
from relaxc.training.plan import Plan
from relaxc.training.setup.checks import AttachOptions, check_arguments
from relaxc.training.setup.kernels import KernelFiles
from relaxc.training.setup.steps import check_model, check_plan, prepare
from relaxc.training.worker.worker import Worker

OUT_OF_MEMORY = "RX0425"


def check_first_plan(plan: Plan, model: ChosenModel) -> None:
    """Check a plan for a model that has no plan yet. Raises ModelError or BuildError if it doesn't suit the model."""
    load_runtime(plan.runtime)
    training = model.training()
    training = replace(training, optimizers=check_arguments(model.module, training.optimizers, None, 0))
    options = AttachOptions(model.group, None, 0, False, False, "auto", model.offloads)
    with unfrozen(model.weights):
        _refuse_warnings(plan, check_model(_files(plan), training, options))


def prepare_plan(
    plan: Plan, worker: Worker, training: TrainingObjects | None = None
) -> tuple[CheckedModel, ScheduledPlan]:
    """Check and schedule the next plan of a worker. Raises ModelError or BuildError if it doesn't suit the model."""
    running = worker.runner.checked
    options = replace(worker.options, trace=running.compiled.trace, offload=running.offloads)
    checked = check_plan(_files(plan), training or running.training, running.parameters, options)
    _refuse_warnings(plan, checked)
    return checked, prepare(checked, options, worker.runner.scheduled.hosts)


def suits(plan: Plan, worker: Worker, optimizers: Sequence[torch.optim.Optimizer]) -> bool:
    """Whether the worker's plan may go on with other optimizers."""
    try:
        unwrapped = check_arguments(worker.training.model, optimizers, None, 0)
        prepare_plan(plan, worker, replace(worker.training, optimizers=unwrapped))
    except RelaxError as error:
        return error.code == OUT_OF_MEMORY  # The running plan has allocated that memory already.
    return True


def _files(plan: Plan) -> KernelFiles:
    return KernelFiles(plan.manifest, plan.folder, plan.library)


def _refuse_warnings(plan: Plan, checked: CheckedModel) -> None:
    of_model = checked.warnings[len(plan.manifest.cautions) :]  # The spec's own cautions come first.
    if warning := next(filter(None, of_model), checked.kernels.warning):
        raise ModelError("RX0457", warning, "give the run a spec")
