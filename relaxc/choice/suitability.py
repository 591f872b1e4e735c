"""Checks whether a plan suits a model, without any other process."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

import torch

from relaxc.build.compiler import find
from relaxc.build.runtime_library import load_runtime
from relaxc.choice.model import ChosenModel
from relaxc.errors import BuildError, ModelError
from relaxc.training.model.callbacks import unfrozen
from relaxc.training.model.sharded_parameter import Fragment
from relaxc.training.model.training_objects import parameters_of
from relaxc.training.plan import Plan
from relaxc.training.setup.checks import AttachOptions, check_arguments
from relaxc.training.setup.kernels import KernelFiles
from relaxc.training.setup.steps import check_model

PRECISION_BYTES, LOCAL_STEPS_BYTES = 3.5, 12
"""The memory that must be free for each element of the model, for a plan that rounds gradients and for local steps."""


def check_first_plan(plan: Plan, model: ChosenModel) -> None:
    """Check a plan for a model that has no plan yet. Raises ModelError or BuildError if it doesn't suit the model.

    A warning that `Plan.attach` would give about the model counts as an error here.
    """
    load_runtime(plan.runtime)
    training = model.training()
    training = replace(training, optimizers=check_arguments(model.module, training.optimizers, None, 0))
    options = AttachOptions(model.group, None, 0, False, False, "auto", model.offloads)
    with unfrozen(model.weights):
        checked = check_model(KernelFiles(plan.manifest, plan.folder, plan.library), training, options)
    of_model = checked.warnings[len(plan.manifest.cautions) :]  # The spec's own cautions come first.
    if warning := next(filter(None, of_model), checked.kernels.warning):
        raise ModelError("RX0457", warning, "give the run a spec")


def missing_memory(models: Sequence[ChosenModel], spare: int | None, bytes_per_element: float) -> int:
    """Return how many bytes of memory are missing if a plan replaces the present exchange. `spare` bytes are free."""
    on_device = [model for model in models if not model.offloads or model.device.type == "cpu"]
    needed = sum(bytes_per_element * model.elements.total() - _present_bytes(model) for model in on_device)
    return 0 if spare is None else max(round(needed) - spare, 0)


def _present_bytes(model: ChosenModel) -> float:
    return model.bucket_bytes if model.precision is None else PRECISION_BYTES * model.elements.total()


def suits_local_steps(models: Sequence[ChosenModel], spare: int | None) -> bool:
    """Whether this process could train with local steps, so that the log may suggest them. False if unsure."""
    try:
        find()
    except BuildError:
        return False
    return not missing_memory(models, spare, LOCAL_STEPS_BYTES) and all(map(_has_plain_steps, models))


def _has_plain_steps(model: ChosenModel) -> bool:
    """Whether ordinary optimizers of torch update all weights. Another optimizer may communicate, or copy weights."""
    optimizers = list(model.stepped_optimizers)  # `training()` may run the garbage collector, which takes long.
    optimized = {id(parameter) for optimizer in optimizers for parameter in parameters_of(optimizer)}
    are_ordinary = all(
        type(each).__module__.startswith("torch.optim.") and not isinstance(each, torch.optim.LBFGS)
        for each in optimizers
    )
    is_zero = isinstance(model.weights[0], Fragment)
    has_half = any(weight.dtype == torch.float16 for weight in model.weights)  # A GradScaler can't unscale them.
    return are_ordinary and optimized >= set(map(id, model.weights)) and not (is_zero or has_half or model.uses_join)
